"""Tells whether this process is a child of a queue's worker."""

is_child = False
"""Such a child may be killed at any time, or keep the GIL. So it never hosts a shared folder."""
is_loading = False
"""Whether it is importing the worker's program."""
