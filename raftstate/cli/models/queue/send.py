"""queue send: sends a job a message."""

from __future__ import annotations

from typing import Annotated

import click

from raftstate.admin import answers
from raftstate.cli._shared.common import (
    tell,
)
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.cli.models.queue.arguments import (
    IdArgument,
    LabelOption,
    QueueArgument,
    json_argument,
    labels_argument,
    require_job,
)


def send(
    options: ClusterOptions,
    name: QueueArgument,
    id: IdArgument,
    topic: str,
    data: Annotated[str, Argument()] = "null",
    message_id: str | None = None,
    or_add: Annotated[str | None, Option(metavar="DATA")] = None,
    owner: str | None = None,
    label: LabelOption = None,
) -> None:
    """Send a job a message, such as the answer to its question.

    An answer that does not fit the question's type is refused.

    Args:
        topic: The topic that the job passes to `receive`.
        data: The message as JSON, such as true or '"yes"'.
        message_id: The job accepts only one message with this id, so you can repeat the command.
        or_add: If there is no such job, or it is done, add it with these data as JSON. They must have the
            type that the job expects.
        owner: With --or-add, the job's owner.
        label: With --or-add, a label of the job. Repeat it for more.
    """
    if or_add is None and (owner or label):
        raise click.BadParameter("--owner and --label describe a new job; give --or-add, too")
    value = json_argument(data)
    with options.client() as client:
        queue = client.queue(name)
        job = require_job(queue, id) if or_add is None else queue.job(id)
        waits = () if job is None else job.waiting_for
        topics = sorted({wait.topic for wait in waits if wait.topic is not None})
        answers.check_answer(answers.typed_wait(waits, topic), value)
        if or_add is None:
            assert job is not None
            is_new = job.send(topic, value, id=message_id)
        else:
            new_job = {"data": json_argument(or_add), "owner": owner, "labels": labels_argument(label)}
            is_new = queue.send_or_add(id, topic, value, message_id=message_id, **new_job)
    options.report({"new": is_new}, "sent the message" if is_new else "this message was sent before")
    if is_new and topics and topic not in topics:
        tell(
            f"the job waits for {' and '.join(map(repr, topics))}, not for {topic!r}; "
            "the message stays until the job asks for it"
        )
