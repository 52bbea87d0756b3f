"""Checks that values come back as they went in: those of SDKs, and ours after their classes have changed."""
