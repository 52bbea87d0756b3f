"""Keeps a workflow from paying twice, from skipping a payment, and from reviving undone work."""
