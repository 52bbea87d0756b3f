"""A real node that began alone remembers the calls of the cluster whose id it has."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest

from raftstate.server.app.node import Node
from raftstate.server.app.stores import Stores
from raftstate.server.machine.types import MACHINE_VERSION
from raftstate.server.node.peers.frames import Channel, Hello, Reason
from raftstate.supervisor import free_ports
from tests.server.app.settings import settings_in


@asynccontextmanager
async def running(settings):
    stores = Stores(settings)
    node = Node(settings, stores, lambda: None, listen_clients=False, default_metrics=False)
    try:
        await node.start()
        yield node
    finally:
        await node.stop()
        stores.close()


@pytest.mark.case(123)
async def test_a_stray_node_still_refuses_clients_after_a_restart(tmp_path):
    settings = settings_in(tmp_path, 1)
    members = [settings.cluster.members[0].model_copy(update={"id": 3})]
    cluster = settings.cluster.model_copy(update={"members": members})
    settings = settings.model_copy(
        update={"cluster": cluster, "listen_peer": f"127.0.0.1:{free_ports(1)[0]}"}
    )
    async with running(settings) as node:
        await node.service.freshness.confirm(20)
        hello = Hello(cluster.cluster_id, 1, 1, 3, Channel.CONTROL, MACHINE_VERSION)
        assert node.membership.peer_access.admit(hello).reason is Reason.WRONG_CLUSTER
    async with running(settings) as node:
        assert "node 1 of another one" in node.driver.health.why_not_write()
        while not node.driver.health.may_write:
            node.membership.peer_access.identity.ticked()
    async with running(settings) as node:
        assert node.driver.health.may_write
