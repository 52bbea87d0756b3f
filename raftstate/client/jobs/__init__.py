"""Typed jobs: `raftstate.job`, the context that their functions get, and their workers.

They are a thin layer over the steps and waits of `models.queue`. They live here because a context has a
client.
"""
