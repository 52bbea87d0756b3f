"""queue: look at jobs, step in, and run workers."""

from raftstate.cli._shared.group import Group

app = Group(
    "queue",
    "Look at jobs, answer, retry or cancel them, set limits, and run workers.",
    {
        "list": "models.queue.overview:list_queues",
        "show": "models.queue.show:show",
        "timeline": "models.queue.timeline:timeline",
        "send": "models.queue.send:send",
        "held": "models.queue.held:held",
        "retry": "models.queue.retry:retry",
        "cancel": "models.queue.cancel:cancel",
        "wake": "models.queue.control:wake",
        "run-now": "models.queue.control:run_now",
        "pause": "models.queue.control:pause",
        "resume": "models.queue.control:resume",
        "limits": "models.queue.control:limits",
        "add": "models.queue.add:add",
        "work": "models.queue.work:work",
        "metrics": "models.queue.metrics:metrics",
    },
)
