"""etcd in the trial of a large store, used in the ways that suit it best."""

from __future__ import annotations

import asyncio
import re
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

import grpc.aio
from typing_extensions import override

from bench.etcd_members import Members, environment
from bench.large.cluster import NODES, Cluster, channel
from bench.large.data import Data, Pairs, prefix_end, prefixes
from bench.systems import etcd
from raftstate.pb.etcd import rpc_pb2

SCAN_RANGE_BYTES_MAX = 64 << 20
SNAPSHOT_EVERY_PUTS = 100_000
"""etcd's default, if each put is a request."""


def missing() -> str | None:
    """Return how to install etcd or etcdctl, if one is missing."""
    if shutil.which("etcdctl") is None:
        return "etcdctl is not installed (Debian: apt-get install etcd-server etcd-client)"
    return etcd.missing()


class EtcdCluster(Cluster):
    """A cluster of etcd, with a process for each member."""

    state_file = "member/snap/db"
    errors = grpc.aio.AioRpcError
    writers = 16

    def __init__(self, root: Path, data: Data) -> None:
        super().__init__(root, data)
        self.batch_puts = data.fitting(etcd.BATCH_PUTS_MAX, 1 << 20)  # a request may have 1.5 MiB
        self._channels: list[grpc.aio.Channel] = []
        self._scan_digits = 2  # etcd's own paging takes quadratic time
        while data.total_bytes > SCAN_RANGE_BYTES_MAX * 16**self._scan_digits:
            self._scan_digits += 1
        snapshot_count = max(5, min(SNAPSHOT_EVERY_PUTS // etcd.BATCH_PUTS_MAX, data.keys // 200))
        self._command = (
            "etcd",
            "--logger=zap",
            f"--snapshot-count={snapshot_count}",
            f"--quota-backend-bytes={max(8 << 30, 4 * data.total_bytes)}",
            "--strict-reconfig-check=false",
            "--experimental-warning-apply-duration=60s",
        )
        self.folders = [root / f"n{node}" for node in range(NODES)]
        self._members = Members(self.folders, self._command)
        self.addresses = self._members.addresses
        self.settings = (
            f"3 members; {self.batch_puts} puts in a transaction, a snapshot every {snapshot_count}"
            f" transactions, and a scan in {16**self._scan_digits:,} ranges"
        )

    @override
    async def start_all(self) -> None:
        for node in range(NODES):
            await self.start(node)

    @override
    def stop(self) -> None:
        self._started.clear()
        self._members.close()

    @override
    async def connect(self) -> None:
        await self.disconnect()
        self._channels = [channel(address) for address in self.addresses]
        self._assign_roles(self._channels.index(await etcd.agreed_leader(self._channels)))

    @override
    async def disconnect(self) -> None:
        while self._channels:
            await self._channels.pop().close()

    @override
    def pid(self, node: int) -> int | None:
        return self._members.processes[node].pid if node in self._members.processes else None

    @override
    def log(self, node: int) -> str:
        """Each start begins a new log."""
        return self._members.log(node).read_text("utf-8", errors="replace")

    @override
    def kill(self, node: int) -> None:
        self._started.discard(node)
        self._members.stop(node)

    @override
    async def start(self, node: int, *, is_wiped: bool = False) -> None:
        self._members.log(node).write_text("")
        self._members.start(node, f"--initial-cluster-state={'existing' if is_wiped else 'new'}")
        self._started.add(node)

    @override
    async def wipe(self, node: int) -> None:
        """etcd wants the member removed, and added again."""
        name, member = self.folders[node].name, (await self._status(node)).header.member_id
        self.kill(node)
        shutil.rmtree(self.folders[node])
        self._members.log(node).write_text("")
        await self._control(self.leader, "member", "remove", f"{member:x}")
        await self._control(
            self.leader, "member", "add", name, f"--peer-urls={self._members.peer_urls[node]}"
        )

    @override
    def count_snapshots(self, node: int) -> int:
        return self.log(node).count("applied snapshot")

    @override
    async def term(self) -> int:
        return (await self._status(self.leader)).header.raft_term

    @override
    async def put(self, pairs: Pairs) -> int:
        request = rpc_pb2.TxnRequest()
        for key, value in dict(pairs).items():  # etcd refuses a transaction that has a key twice
            put = request.success.add().request_put
            put.key, put.value = key, value
        call = self._channels[self.leader].unary_unary("/etcdserverpb.KV/Txn")
        return rpc_pb2.TxnResponse.FromString(await call(request.SerializeToString())).header.revision

    @override
    async def revision_at_follower(self, key: bytes) -> int:
        found = await _range(self._channels[self.follower], rpc_pb2.RangeRequest(key=key, serializable=True))
        return found.kvs[0].mod_revision if found.kvs else 0

    @override
    async def get_at(self, node: grpc.aio.Channel, key: bytes, timeout_s: float) -> bytes:
        found = await _range(node, rpc_pb2.RangeRequest(key=key), timeout_s)
        return found.kvs[0].value if found.kvs else b""

    @override
    async def count_at(self, node: grpc.aio.Channel, prefix: bytes) -> int:
        request = rpc_pb2.RangeRequest(key=prefix, range_end=prefix_end(prefix), count_only=True)
        return (await _range(node, request)).count

    @override
    async def scan(self) -> int:
        found = revision = 0
        for prefix in prefixes(self._scan_digits):
            request = rpc_pb2.RangeRequest(key=prefix, range_end=prefix_end(prefix), revision=revision)
            page = await _range(self._channels[self.leader], request)
            revision = revision or page.header.revision
            # The key is read, too, because raftstate's client also makes an object of it.
            found += sum(bool(pair.key) and len(pair.value) == self.data.value_bytes for pair in page.kvs)
        return found

    @override
    async def compact(self, revision: int) -> None:
        await self._control(self.leader, "compact", revision)
        finished = re.compile(rf'finished scheduled compaction.*"compact-revision":{revision}\b')
        for node in range(NODES):
            while not finished.search(self.log(node)):  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    @override
    async def back_up(self, target: Path) -> None:
        await self._control(self.follower, "snapshot", "save", target)

    @override
    async def restore(self, backup: Path, folder: Path) -> tuple[str, Sequence[str]]:
        restored = Members([folder], self._command)
        await self.run_command("etcdctl", "snapshot", "restore", backup, *restored.identity(0))
        return restored.addresses[0], restored.command(0)

    @override
    def environment(self) -> Mapping[str, str]:
        return environment() | {"ETCDCTL_API": "3"}

    async def _control(self, node: int, *words: object) -> None:
        endpoint = f"--endpoints=http://{self.addresses[node]}"
        await self.run_command("etcdctl", endpoint, "--command-timeout=1h", *words)

    async def _status(self, node: int) -> rpc_pb2.StatusResponse:
        call = self._channels[node].unary_unary("/etcdserverpb.Maintenance/Status")
        return rpc_pb2.StatusResponse.FromString(await call(b"", wait_for_ready=True))


async def _range(
    node: grpc.aio.Channel, request: rpc_pb2.RangeRequest, timeout_s: float | None = None
) -> rpc_pb2.RangeResponse:
    answer = await node.unary_unary("/etcdserverpb.KV/Range")(request.SerializeToString(), timeout=timeout_s)
    return rpc_pb2.RangeResponse.FromString(answer)
