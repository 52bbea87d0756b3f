"""Sends writes and reads in batches, and retries them. Each write is applied exactly once."""
