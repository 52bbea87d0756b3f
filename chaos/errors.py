"""The error of a server that a run or a benchmark needs beside raftstate."""


class UnavailableError(Exception):
    """A system can't be used here: it is unknown, not installed, or did not start."""
