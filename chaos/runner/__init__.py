"""Runs the scenarios whose programs keep notes, such as `folder`, `models` and `values`.

Most of them start *members*, make faults, and then compare the members' notes with the store.

scenario   plays and judges a scenario, and writes its report
members    starts and kills the members' processes
notes      writes and reads their notes
outages    three nodes, and their faults
tolerance  the errors that an outage explains
verdict    what all verdicts have in common
"""
