"""A node's data on disk: the log, which is durable at every commit, and the state, which is durable at its
checkpoints.

Only this package imports lmdb.
"""
