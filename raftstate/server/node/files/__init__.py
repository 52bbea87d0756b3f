"""Manages a node's files: applies entries, watches the disk space, rewrites files and erases data."""
