"""Runs random concurrent programs as typed jobs, and checks that each replay sees what earlier runs saw.

    python -m tests.system.replays --programs 3000 --store sqlite

programs    draws the programs, and shows them
function    the job's function, which runs a program
history     what the runs of one job have seen and done, with the checks
workers     the workers of one job, which are killed or stopped at random moments
trial       takes one job to its end: it sends, wakes, cancels and retries

Each step asks for its idempotency key, and no job may be held.

A seed fixes the program and the plan of its faults. The clock is real, so the order of events can differ when
you run a seed again.
"""
