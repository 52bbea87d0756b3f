"""The warning that everybody in the network can use a node."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest

from raftstate.server.app.security import warn_if_open
from raftstate.server.machine.rows.user_records import PutUser
from raftstate.server.machine.types import ByUser, ChangeUsers
from raftstate.server.machine.users import OWNER
from tests.server.app.settings import settings_in
from tests.server.rpc.fake_node import FakeNode

LOCAL, ALL = "127.0.0.1:7001", "0.0.0.0:7001"


@pytest.mark.parametrize(
    ("clients", "peers", "has_users", "warning"),
    [
        (LOCAL, LOCAL, False, ""),
        (ALL, LOCAL, False, "this cluster has no users"),
        (ALL, LOCAL, True, ""),
        (ALL, ALL, True, "nodes talk to each other without TLS"),
    ],
)
async def test_a_node_warns_if_everybody_in_the_network_can_use_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, clients: str, peers: str, has_users: bool, warning: str
) -> None:
    node = FakeNode()
    if has_users:  # which this node only learns by asking
        root = PutUser("root", ["admin"], is_new=True, token_hash=bytes(32))
        node.behind.append(ByUser(OWNER, 0, ChangeUsers(root)))
    ports = {"listen_client": clients, "listen_peer": peers}
    with caplog.at_level(logging.WARNING):
        await warn_if_open(node, settings_in(tmp_path, 1).model_copy(update=ports))
    assert len(caplog.records) == bool(warning)
    assert warning in caplog.text
