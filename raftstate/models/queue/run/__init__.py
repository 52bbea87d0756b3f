"""One run of a job's function, with its steps, waits and children.

A wait that can't end yet suspends the function, and the worker parks the job: it becomes a delayed job
without a thread or a lease. Later the function runs again, and each named call returns its stored result.

`calls` has the methods that the function calls. `steps`, `waits` and `children` do their work, and get their
`outcomes` through the `journal`, in the same `order` in every run. `raised` decides which errors a failed try
forgets. `state` has the rest of a run, and `claim` its reads and writes.
"""
