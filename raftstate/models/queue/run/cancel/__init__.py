"""What a run does when its job is cancelled. `queue.cancelling` has the canceller's side.

A hard cancel takes the claim away. A tidy cancel raises `JobCancelledError` in the function, which may then
run steps that undo its work. The cancel *lands* when the first call raises it.

The cancel *passes over* a call if that call runs as usual, and a later one raises the cancel. Such a call is
*spared*. A task is *owed* the cancel until one of its calls has raised it.

With `cancel_scope="job"`, the default:

1. Nothing new begins. Running steps get a minute, and children that have begun may end.
2. Then each task gets the cancel once, in its open call or in its next one.
3. The cancel passes over the steps and children in an error's handler, which may be a refund.
4. If a deploy has put a new call before recorded ones, the job is held.
5. The job ends when all handlers have.

With `cancel_scope="call"`, the first new call raises it, and so does each wait that was open then. Other
tasks go on, and the job ends with its function.

With both scopes, a step that a lost worker may have begun finishes first. Its task then has work to undo, and
must get the cancel. So the scope is *widened*: the cancel reaches all open calls and later waits, as with
"job". Later steps still go on until the function or their `TaskGroup` ends. If some work may not have been
undone, `run.warning` says so.

- `check` finds out whether a cancel was requested.
- `plain` keeps a plain job from swallowing it.
- `landing` decides which call raises it, and when.
- `handlers` knows which tasks have got it. `groups` keeps a `TaskGroup` from cutting their handlers short.
"""
