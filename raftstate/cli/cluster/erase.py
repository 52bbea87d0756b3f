"""erase, defragment: rewrite the files of the nodes."""

from __future__ import annotations

import secrets
import time
from typing import Annotated

import msgspec
from click.exceptions import Exit

from raftstate.admin.units import size_text
from raftstate.cli._shared.common import print_json, print_text, raw_argument
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client import Client, MemberErase, NodeStatus
from raftstate.client.connection.engine import POSTGRES, engine_of, require_history
from raftstate.errors import FailedPreconditionError, InvalidArgumentError

_POLL_S = 0.5
"""How often to ask the nodes for their progress."""
_UNUSED_PREFIX = "raftstate/erase/"
"""An erase needs a key. --history names a random one with this prefix, so that it deletes no data."""


def erase(
    options: ClusterOptions,
    key: Annotated[str | None, Argument()] = None,
    wait: bool = False,
    keep_other_history: bool = False,
    progress: Annotated[int | None, Option(min=1, metavar="INDEX")] = None,
    history: bool = False,
) -> None:
    """Delete KEY and its history for good, from every file of every member.

    It disappears for all readers at once. So does the history of all other keys up to this point, unless you
    give --keep-other-history. Then each member rewrites its files. --wait waits for that. --progress INDEX
    shows it (exit code 1 while a member is not done). Copies that clients and backups hold are not erased.

    PostgreSQL keeps the values in its WAL, backups and free pages. On etcd, this only deletes the key.

    A member that is down erases the key when it returns; until then, --wait names it. Erases less than a
    second apart share one rewrite, for up to ten seconds. So do those that arrive during a rewrite.

    A SQLite file needs room for a copy beside it, and in SQLITE_TMPDIR or /var/tmp. During its rewrite, reads
    go on and leases are renewed, except on Windows. Writes wait, and one that times out names the erase as
    the cause. If the rewriting process forks, the fork waits, too. A fork on an event loop then stops that
    loop's lease renewals.

    Args:
        key: 1 to 2,048 bytes.
        wait: Wait until every member has rewritten its files.
        keep_other_history: Erase only the values of KEY. Its name stays until the history is compacted.
        progress: Show the progress of the erase with this index.
        history: Instead of KEY: erase the old and deleted values of all keys, and keep the current ones. It
            needs the rights `erase` and `rw raftstate/erase/`, and is not for etcd.
    """
    if [key is not None, progress is not None, history].count(True) != 1:
        raise InvalidArgumentError("give one of KEY, --history and --progress INDEX", field="key")
    if keep_other_history and key is None:
        raise InvalidArgumentError("--keep-other-history needs KEY", field="key")
    with options.client() as client:
        if wait and engine_of(client.endpoints) is POSTGRES:
            raise InvalidArgumentError(
                "PostgreSQL keeps erased values in its WAL, backups and free pages; leave out --wait",
                field="wait",
            )
        if history:
            require_history(client.endpoints, "can erase their history; use `etcdctl compact` and `defrag`")
            key = _UNUSED_PREFIX + secrets.token_hex(16)
        if key is None:
            assert progress is not None
            index = progress
            fields = {"index": progress}
        else:
            result = client.erase(raw_argument(key), keep_other_history=keep_other_history)
            index = result.index
            fields = msgspec.to_builtins(result)
            if not options.json:
                note = "" if result.deleted or history else " (the key did not exist)"
                print_text(f"erased up to revision {result.revision}, index {index}{note}")
            if not wait:
                if options.json:
                    print_json(fields)
                return
        members = members_after_erase(client, index, wait=wait, json=options.json)
    if options.json:
        print_json({**fields, "members": msgspec.to_builtins(members)})
    if any(member.state != "done" for member in members):
        raise Exit(1)


def members_after_erase(client: Client, index: int, *, wait: bool, json: bool) -> list[MemberErase]:
    """Return how far the members are; with `wait`, once all are done. Print each change, unless the output is
    JSON.
    """
    before: dict[int, str] = {}
    while True:
        members = client.erase_progress(index)
        for member in members:
            if not json and before.get(member.id) != member.state:
                print_text(f"{member.name}: {member.state}")
        if not wait or all(member.state == "done" for member in members):
            return members
        before = {member.id: member.state for member in members}
        time.sleep(_POLL_S)


def defragment(
    options: ClusterOptions,
    node: Annotated[str | None, Argument(show_default="all members in turn, the leader last")] = None,
) -> None:
    """Rewrite a node's state files without their unused space. The node keeps serving.

    The node's disk needs room for a second copy of the data. This is not for SQLite, PostgreSQL or etcd.

    Args:
        node: Name or id of a member.
    """
    done = []
    with options.client() as client:
        for each in _nodes(client, node):
            name = each.name
            _await_rebuild(client, each)  # an erase may be rewriting the files already
            try:
                before_bytes = client.defragment(each.node_id)
            except FailedPreconditionError:  # or it may have begun just now
                _await_rebuild(client, each)
                before_bytes = client.defragment(each.node_id)
            after = _await_rebuild(client, each)
            done.append({"node": name, "before_bytes": before_bytes, "after_bytes": after.state_bytes})
            if not options.json:
                print_text(f"{name}: {size_text(before_bytes)}, now {size_text(after.state_bytes)}")
    if options.json:
        print_json({"nodes": done})


def _nodes(client: Client, wanted: str | None) -> list[NodeStatus]:
    """Return the nodes to defragment, the leader last. Raises `FailedPreconditionError` if one is down."""
    nodes = client.status()
    members = {member.id: member for node in nodes for member in node.members}
    chosen = [
        member for member in members.values() if wanted is None or wanted in (member.name, str(member.id))
    ]
    if not chosen:
        known = ", ".join(f"{member.name} ({member.id})" for member in members.values())
        raise InvalidArgumentError(f"no member is {wanted!r}; members are {known}", field="node")
    answered = {node.node_id: node for node in nodes if not node.error}
    down = [member.name for member in chosen if member.id not in answered]
    if down:
        raise FailedPreconditionError(f"{', '.join(down)} can't be reached, so nothing was started")
    found = [client._direct(answered[member.id], "defragment") for member in chosen]
    return sorted(found, key=lambda node: (node.role == "leader", node.node_id))


def _await_rebuild(client: Client, node: NodeStatus) -> NodeStatus:
    """Wait until a node has rewritten its files, and return its status."""
    while True:
        [status] = client.status(node.endpoint)
        if not status.rebuild:
            return status
        time.sleep(_POLL_S)
