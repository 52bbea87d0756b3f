"""Runs the Raft core: requests and reads go in, entries and answers come out."""
