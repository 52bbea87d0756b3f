"""Sends whole states to followers that are too far behind to catch up by the log."""
