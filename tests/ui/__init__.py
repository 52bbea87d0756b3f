"""Tests of `raftstate ui`: over HTTP, and in a real browser."""
