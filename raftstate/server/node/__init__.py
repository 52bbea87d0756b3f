"""Runs the Raft core with a log, a state machine and peers.

The driver takes its clock, disk, network, applier and randomness as arguments. So a test can pass its own and
repeat a run exactly.
"""
