"""may-stop: waits until a node may stop without stopping the writes."""

from __future__ import annotations

import time
from typing import Annotated

from click.exceptions import Exit

from raftstate.admin.spare_voters import BEHIND_MS, Spare, spare_voters
from raftstate.cli._shared.common import tell
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client import Client, NodeStatus
from raftstate.client.connection.engine import engine_of
from raftstate.errors import (
    FailedPreconditionError,
    InvalidArgumentError,
    NoLeaderError,
    PermissionDeniedError,
)

_POLL_S = 0.25


def may_stop(
    options: ClusterOptions,
    name: Annotated[str | None, Argument(show_default="any one member")] = None,
    wait: Annotated[float, Option(min=0)] = 3_600,
) -> None:
    """Wait until a node may stop without stopping the writes. Run it before each restart of an upgrade.

    A voter counts as down while it is silent, behind or unable to write, and so does a node that waits for
    its vote. The exit code is 0 when the node may stop, and 1 if the wait ends first. With one or two voters,
    it is 1 at once, because the writes need them all.

    Args:
        name: The member that you want to stop.
        wait: Seconds to wait at most. With 0, it only checks, which takes about a second.
    """
    with options.reader() as client:
        if not engine_of(client.endpoints).has("nodes"):
            raise FailedPreconditionError("this store has no raftstate nodes to stop")
        is_allowed, spare = _wait(client, name, wait)
    who = name or "one node"
    sentence = f"{who} may stop" if is_allowed else f"{name or 'a voter'} may not stop: {spare.reasons}"
    options.report({"may_stop": is_allowed, "summary": sentence, "down": spare.down}, sentence)
    raise Exit(0 if is_allowed else 1)


def _wait(client: Client, name: str | None, wait_s: float) -> tuple[bool, Spare]:
    """A yes must last for a while, because a leader takes that long to notice a silent or late voter."""
    deadline = time.monotonic() + wait_s
    allowed_at: float | None = None
    told = ""
    while True:
        asked = time.monotonic()
        try:
            nodes = client.status()
        except NoLeaderError:  # the URL may name only the node that restarts
            if asked >= deadline:
                raise
            nodes = []
        spare = _judge(nodes, name)
        if spare.may_stop(name):
            if allowed_at is None:
                noticed_ms = max(BEHIND_MS, *(node.election_timeout_ms for node in nodes))
                allowed_at = time.monotonic() + noticed_ms / 1_000 + _POLL_S
            if asked >= allowed_at:
                return True, spare
        elif nodes and time.monotonic() >= deadline:
            return False, spare
        else:
            allowed_at = None
            if spare.reasons != told:
                told = spare.reasons
                tell(f"waiting: {told}")
        time.sleep(_POLL_S)


def _judge(nodes: list[NodeStatus], name: str | None) -> Spare:
    """Return the verdict. Raise an error if no wait would help."""
    if not nodes:
        return Spare((), {}, "no node answers")
    for node in nodes:
        if node.restricted:
            raise PermissionDeniedError(f"user {node.user} lacks the right status")
    spare = spare_voters(nodes)
    names = sorted({member.name for node in nodes for member in node.members})
    if name is not None and names and name not in names:
        raise InvalidArgumentError(f"{name!r} is no member; the members are {', '.join(names)}", field="name")
    if spare.obstacle:
        return spare
    if not spare.tolerated and (name is None or name in spare.voters):
        raise FailedPreconditionError(
            f"the writes stop without any one of the voters ({', '.join(spare.voters)}). Accept that pause,"
            " or add members until three vote (raftstate member add)"
        )
    return spare
