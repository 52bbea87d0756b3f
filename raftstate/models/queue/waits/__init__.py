"""Jobs with steps, and jobs that wait: for a time, a message or their children.

A wait that can't end yet suspends the job's function, and the worker parks the job: it becomes a delayed job
without a thread or a lease. Later the function runs again, and each named call returns its stored result.

`keys` and `record` have the layout. `calls` is what the function calls, on the state of its `run`; `steps`,
`waiting` and `children` do the work. Others reach a job by `inbox`, `parents` and `cancelling`.
"""
