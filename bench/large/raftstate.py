"""raftstate in the trial of a large store."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import grpc.aio
from typing_extensions import override

from bench.housekeeping import until_swept
from bench.large.cgroups import entering
from bench.large.cluster import NODES, Cluster
from bench.large.data import PREFIX, Data, Pairs, prefix_end
from raftstate import AsyncClient, RaftstateError, connect_async
from raftstate.pb.v1 import kv_pb2
from raftstate.supervisor import SERVE_COMMAND, LocalCluster

TIMEOUT_S = 120
STATE_MAP_BYTES_DEFAULT = 64 << 30
_CLI = SERVE_COMMAND[:-1]


class RaftstateCluster(Cluster):
    """See `Cluster`. `groups`: the folders of `cgroups.GROUPS`; empty: no limit of memory."""

    settings = "3 nodes with the default settings; writes by `put_many`, and a scan by `scan`"
    state_file = "data/state-*/data.mdb"
    errors = RaftstateError
    writers = 3
    _client: AsyncClient
    _of_follower: AsyncClient

    def __init__(self, root: Path, data: Data, groups: Sequence[str]) -> None:
        super().__init__(root, data)
        self.batch_puts = data.fitting(1_000, 4 << 20)
        self._groups = groups
        self._replaced: set[int] = set()
        self._clients = AsyncExitStack()
        self._cluster = LocalCluster(root / "nodes", nodes=NODES, port=0)
        self._names = [node.name for node in self._cluster.nodes]
        self.addresses = self._cluster.endpoints
        self.folders = [node.data for node in self._cluster.nodes]
        map_bytes = 4 * data.total_bytes  # the quota follows from it, and history counts, too
        self._more_settings = ""
        if map_bytes > STATE_MAP_BYTES_DEFAULT:
            self.settings += f"; except state_map_bytes = {map_bytes}"
            self._more_settings = f"state_map_bytes = {map_bytes}\n"
        for node in range(NODES):
            self._extend_settings(node)

    @override
    async def start_all(self) -> None:
        await asyncio.to_thread(self._cluster.start, timeout_s=TIMEOUT_S)
        self._started.update(range(NODES))
        if self._groups:  # only a restart takes a command for each node
            await asyncio.to_thread(self._cluster.wait_for_leader, timeout_s=TIMEOUT_S)
            for node in range(NODES):
                self.kill(node)
            await asyncio.gather(*map(self.start, range(NODES)))

    @override
    def stop(self) -> None:
        self._started.clear()
        self._cluster.stop(timeout_s=0)  # their files are deleted anyway

    @override
    async def connect(self) -> None:
        await self.disconnect()
        leader = await asyncio.to_thread(self._cluster.wait_for_leader, timeout_s=TIMEOUT_S)
        self._assign_roles(self._names.index(leader))
        self._client, self._of_follower = [
            await self._clients.enter_async_context(connect_async(self.addresses[node], timeout=TIMEOUT_S))
            for node in (self.leader, self.follower)
        ]
        while any(member.learner for member in (await self._client.members()).members):  # noqa: ASYNC110
            await asyncio.sleep(0.2)

    @override
    async def disconnect(self) -> None:
        await self._clients.aclose()

    @override
    def pid(self, node: int) -> int | None:
        return self._cluster.nodes[node].pid

    @override
    def log(self, node: int) -> str:
        return self._cluster.nodes[node].log.read_text("utf-8", errors="replace")

    @override
    def kill(self, node: int) -> None:
        self._started.discard(node)
        self._cluster.kill(self._names[node], timeout_s=TIMEOUT_S)

    @override
    async def start(self, node: int, *, is_wiped: bool = False) -> None:
        is_founder = is_wiped and node not in self._replaced
        command = (*self._limited(node), *SERVE_COMMAND, *(["--bootstrap"] if is_founder else []))
        await asyncio.to_thread(
            self._cluster.restart, self._names[node], timeout_s=TIMEOUT_S, command=command
        )
        self._started.add(node)

    @override
    async def wipe(self, node: int) -> None:
        self.kill(node)
        shutil.rmtree(self.folders[node] / "data")

    @override
    async def replace(self, node: int) -> None:
        await self.wipe(node)
        out = self.root / "replacement"
        await self.run_command(
            *_CLI, "member", "replace", self._names[node], "--out", out, "--url", self._cluster.url
        )
        shutil.copytree(out, self.folders[node], dirs_exist_ok=True)
        shutil.rmtree(out)
        self._replaced.add(node)
        self._extend_settings(node)

    def _extend_settings(self, node: int) -> None:
        file = self.folders[node] / "node.toml"
        file.write_text(self._more_settings + file.read_text())

    @override
    def count_snapshots(self, node: int) -> int:
        return self.log(node).count("snapshot installed")

    @override
    async def term(self) -> int:
        return max(node.term for node in await self._client.status())

    @override
    async def put(self, pairs: Pairs) -> int:
        return max(result.revision for result in await self._client.put_many(pairs))

    @override
    async def revision_at_follower(self, key: bytes) -> int:
        pair = await self._of_follower.get(key, consistency="bounded", if_stale="wait")
        return 0 if pair is None else pair.mod_revision

    @override
    async def get_at(self, node: grpc.aio.Channel, key: bytes, timeout_s: float) -> bytes:
        request = kv_pb2.GetRequest(key=key).SerializeToString()
        answer = await node.unary_unary("/raftstate.v1.KV/Get")(request, timeout=timeout_s)
        return kv_pb2.GetResponse.FromString(answer).kv.value

    @override
    async def count_at(self, node: grpc.aio.Channel, prefix: bytes) -> int:
        request = kv_pb2.RangeRequest(key=prefix, range_end=prefix_end(prefix), count_only=True)
        answer = await node.unary_unary("/raftstate.v1.KV/Range")(request.SerializeToString())
        return kv_pb2.RangeResponse.FromString(answer).count

    @override
    async def scan(self) -> int:
        found = 0
        async for pair in self._client.scan(prefix=PREFIX):
            found += len(pair.value) == self.data.value_bytes
        return found

    @override
    async def compact(self, revision: int) -> None:
        await self._client.compact(revision)
        await until_swept(self._cluster, revision)

    @override
    async def back_up(self, target: Path) -> None:
        options = "--url", self._cluster.url, "--timeout", 60
        await self.run_command(*self._limited(NODES), *_CLI, "backup", target, *options)

    @override
    async def restore(self, backup: Path, folder: Path) -> tuple[str, Sequence[str]]:
        limited = self._limited(NODES)
        printed = await self.run_command(*limited, *_CLI, "restore", backup, folder, "--port", 0, "--json")
        return json.loads(printed)["endpoint"], (*limited, *SERVE_COMMAND, "--data", str(folder))

    @override
    def environment(self) -> Mapping[str, str]:
        return {name: value for name, value in os.environ.items() if not name.startswith("RAFTSTATE_")}

    def _limited(self, group: int) -> tuple[str, ...]:
        return entering(self._groups[group]) if self._groups else ()
