"""Switches a running cluster of three processes to TLS, node by node, while clients write."""

from __future__ import annotations

import asyncio

import pytest

import raftstate
from raftstate.config.folder import keep_settings
from raftstate.errors import ConfigError
from raftstate.supervisor import LocalCluster
from tests.system.processes.load import Load, check
from tests.system.tls.conftest import LOOPBACK, Authority

pytestmark = [pytest.mark.processes, pytest.mark.slow]

WRITES = 200
"""The number of writes that must be acknowledged between two restarts, so that the cluster has recovered."""


async def restart_all(cluster: LocalCluster, load: Load, **settings: str | bool) -> None:
    """Change the settings of each node, and restart the nodes one after the other."""
    for node in cluster.nodes:
        keep_settings(node.data / "node.toml", settings)
        await asyncio.to_thread(cluster.kill, node.name)
        await asyncio.to_thread(cluster.restart, node.name)
        await load.until(load.total + WRITES)


async def test_a_switch_to_tls_loses_no_acknowledged_write(
    cluster: LocalCluster, authority: Authority
) -> None:
    certificates = authority.issue("node", LOOPBACK)
    user = authority.issue("user")
    plain_url = cluster.url
    async with (
        raftstate.connect_async(plain_url, timeout=30) as plain,
        raftstate.connect_async(plain_url, timeout=30, tls=user) as safe,
    ):
        load = Load(plain, writers=8, prefix="plain")
        await load.until(WRITES)
        await restart_all(cluster, load, tls=str(certificates), tls_optional=True)
        before = await load.stop()

        load = Load(safe, writers=8, prefix="safe")
        await restart_all(cluster, load, tls_optional=False)
        after = await load.stop()

        with pytest.raises(ConfigError, match="speaks TLS: give tls="):
            await plain.get("k")
        await check(safe, before, "plain")
        await check(safe, after, "safe")
        assert {len(node.alarms) for node in await safe.status()} == {0}
