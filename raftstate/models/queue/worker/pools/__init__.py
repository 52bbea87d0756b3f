"""Pools call the function of a worker: in tasks, on threads, or in child processes."""
