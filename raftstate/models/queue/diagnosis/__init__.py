"""Explains to people why jobs don't move, and why they have failed. Nothing here writes."""
