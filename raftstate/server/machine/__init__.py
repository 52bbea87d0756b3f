"""The deterministic state machine: commands in, rows and results out. The same entries give the same bytes on
every node.

It has no clock, randomness or I/O of its own. Times come from the entries, and rows go to an implementation
of `rows.tables`. This package may import `server.raft`, raftstate.pb and raftstate.errors.
"""
