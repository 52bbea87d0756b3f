"""Tells watches what has changed."""
