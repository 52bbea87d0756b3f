"""The way of a write into the log, and of its answer back. `requests` has the overview."""
