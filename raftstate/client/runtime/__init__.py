"""Fits the client into its process: the thread of its event loop, forks and greenlets."""
