"""conversation: read and erase conversations."""

from __future__ import annotations

import json as jsonlib
from collections.abc import Iterable
from typing import Annotated

import msgspec

from raftstate.cli._shared.common import cell, format_time, print_json, print_lines, printable, tell
from raftstate.cli._shared.group import Group
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.periods import SinceOption, UntilOption, period_of
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.errors import InvalidArgumentError, NotFoundError
from raftstate.models.base.filters import Period

app = Group("conversation", "Read and erase conversations.")

NameArgument = Annotated[str, Argument(help="The conversation's name.")]


@app.add("list")
def list_conversations(
    options: ClusterOptions,
    owner: str | None = None,
    pending: bool = False,
    newest: Annotated[int | None, Option(min=1, metavar="COUNT")] = None,
    since: SinceOption = None,
    until: UntilOption = None,
) -> None:
    """List conversations. With --json, one object per line.

    --since and --until look at the time of the last message.

    Args:
        owner: Show only this owner's conversations.
        pending: Show only conversations with unanswered messages.
        newest: Show only so many of the owner's, the newest first. This reads no others.
    """
    period = period_of(since, until)
    if newest is not None and (owner is None or pending):
        raise InvalidArgumentError("--newest needs --owner, and does not go with --pending", field="newest")
    headings = "conversation", "owner", "messages", "pending", "last", "title"
    with options.listing(*headings) as add_row, options.reader() as client:
        names: Iterable[str] = client.conversations(owner=owner, pending=pending)
        if owner is not None and newest is not None:
            recent = client.recent_conversations(owner, newest, since=period.since, until=period.until)
            names = [each.name for each in recent]
            period = Period()
        for name in names:
            chat = client.conversation(name)
            last = chat.latest(1)
            length, last_at = (last[0].position, last[0].created_at) if last else (0, None)
            if not period.is_open and (last_at is None or not period.has(last_at)):
                continue
            its_owner = chat.owner()
            waiting = len(chat.pending())
            title = chat.title()
            fields = {"name": name, "owner": its_owner, "messages": length, "pending": waiting}
            fields |= {"last_at": last_at.isoformat() if last_at else None, "title": title}
            cells = name, its_owner, f"{length:,}", f"{waiting:,}", format_time(last_at), title
            add_row(fields, *map(cell, cells))


@app.add()
def show(
    options: ClusterOptions,
    name: NameArgument,
    limit: Annotated[int, Option(min=1)] = 20,
    before: Annotated[int | None, Option(min=1, show_default="the end")] = None,
) -> None:
    """Print the last messages, one per line. --json also has the contents from before an edit.

    Args:
        limit: Maximum number of messages.
        before: Show only messages before this position.
    """
    with options.reader() as client:
        chat = client.conversation(name)
        if not chat.length():
            raise NotFoundError(_unknown(name))
        messages = chat.latest(limit) if before is None else chat.messages(before=before, limit=limit)
    for message in messages:
        fields = msgspec.to_builtins(message, enc_hook=str)
        content = message.content
        if isinstance(content, str):
            text = printable(content.encode())
        else:
            text = jsonlib.dumps(fields["content"], ensure_ascii=False)
        options.report(fields, f"{message.position:>5}  {format_time(message.created_at)}  {text}")


@app.add()
def erase(
    options: ClusterOptions,
    name: NameArgument,
    forks: bool = False,
) -> None:
    """Delete a conversation, and erase the history of all keys, as `raftstate erase` does.

    Its bytes leave the files within minutes, except on PostgreSQL and etcd.

    Messages shared with other conversations stay there, and the names of these conversations are printed. If
    this is interrupted, repeat it.

    Args:
        forks: Also erase all forks that share messages first written in this one.
    """
    with options.client() as client:
        chat = client.conversation(name)
        if not chat.length():  # not an error: this may complete an interrupted erase
            tell(_unknown(name))
        sharing = chat.erase(forks=forks)
    if options.json:
        print_json({"shared_with": sharing})
        return
    for other in sharing:
        print_lines(f"{printable(other.encode())} still has some of its messages")


def _unknown(name: str) -> str:
    return f"there is no conversation {name!r}; `raftstate conversation list` shows the names"
