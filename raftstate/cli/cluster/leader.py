"""transfer-leader: hands leadership to another voter."""

from __future__ import annotations

from typing import Annotated

from raftstate.cli._shared.common import is_number
from raftstate.cli._shared.parameters import Argument
from raftstate.cli._shared.remote import ClusterOptions


def transfer_leader(
    options: ClusterOptions,
    target: Annotated[str | None, Argument(show_default="the nearest up-to-date one")] = None,
) -> None:
    """Hand leadership to another voter.

    Args:
        target: Name or id of a voter.
    """
    with options.client() as client:
        leader_id = client.transfer_leader(int(target) if target and is_number(target) else target)
        names = {member.id: member.name for node in client.status() for member in node.members}
    name = names.get(leader_id, "")
    options.report({"leader_id": leader_id, "leader": name}, f"{name or leader_id} leads")
