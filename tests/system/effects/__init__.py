"""Runs random jobs under faults, and counts their effects: how often each step ran, and which handlers.

    python -m tests.system.effects --programs 2000 --engine folder --seed 1

programs    draws the programs
model       says how a program can end
function    the job's function, which runs a program and notes its effects
typed       the same as definitions of `raftstate.job`, for half of the programs
notes       the files with those notes, outside the store
faults      makes single requests fail or stall
stores      starts a store, and stalls it for longer than the default timeout
workers     starts and stops worker processes; `worker` is their program
play        adds the jobs, follows their streams, and sends, cancels and retries
checks      holds the notes against what a job can rely on
report      counts what was exercised, and shows the violations
"""
