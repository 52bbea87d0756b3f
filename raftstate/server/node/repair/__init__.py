"""Finds damage in the state and the log, and repairs it from other nodes."""
