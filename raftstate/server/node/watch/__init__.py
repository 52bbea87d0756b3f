"""Delivers changes to watches."""
