"""One run of a job's function, with its steps, waits and children.

A wait that can't end yet suspends the function, and the worker parks the job: it becomes a delayed job
without a thread or a lease. Later the function runs again from its start, and each named call returns its
stored result. That is a replay.

`worker.job_try.run_try` tells a try from top to bottom. Within it:

- `calls` has the methods that the function calls. `steps`, `waits` and `children` do their work.
- `outcomes` has the path that all calls share: return the stored result or error, or else begin.
- `journal` delivers outcomes in the same `order` in every run. Its `writer` stores new ones.
- `errors` stores errors, `raised` decides which ones a failed try forgets, and `failing` ends that try.
- `cuts` repeats what a timeout of asyncio has done to a step.
- `changes` has what a run does after a deploy, and `cancel` what it does after a cancel.
- `warning` names the steps that may not have been undone.
- `tasks` tracks the function's tasks. Only `introspection` looks inside them.
- `state` has the run and defines its terms. `claim` has its reads and writes, and `ending` its end.
"""
