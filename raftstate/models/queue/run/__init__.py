"""Jobs with steps, and jobs that wait: for a time, a message or their children.

A wait that can't end yet suspends the job's function, and the worker parks the job: it becomes a delayed job
without a thread or a lease. Later the function runs again, and each named call returns its stored result.

`calls` has the methods that the function calls, and `run` the state of one run. `steps`, `waiting` and
`children` do the work. Other programs reach a job through `inbox` and `cancelling`. A run notes the `order`
of its calls in the `timeline`. `history` reads that order, for a retry and for `strict`, which notices a
renamed step.

This package builds on `stored` and on `definition`. Queues, jobs and workers build on it.
"""
