"""Typed jobs: `raftstate.job`, and the context that their functions get. It is a thin layer over `run`."""
