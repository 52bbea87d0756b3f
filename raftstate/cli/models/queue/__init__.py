"""queue: look at jobs, step in, and run workers."""

from raftstate.cli._shared.common import group
from raftstate.cli.models.queue import (
    add,
    cancel,
    control,
    held,
    metrics,
    overview,
    retry,
    send,
    show,
    timeline,
    work,
)

app = group("queue", "Look at jobs, answer, retry or cancel them, set limits, and run workers.")

app.command("list")(overview.list_queues)
app.command()(show.show)
app.command()(timeline.timeline)
app.command()(send.send)
app.command()(held.held)
app.command()(retry.retry)
app.command()(cancel.cancel)
app.command()(control.wake)
app.command("run-now")(control.run_now)
app.command()(control.pause)
app.command()(control.resume)
app.command()(control.limits)
app.command()(add.add)
app.command()(work.work)
app.command()(metrics.metrics)
