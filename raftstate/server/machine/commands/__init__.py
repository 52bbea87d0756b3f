"""Checks the commands of a log entry, and runs them."""
