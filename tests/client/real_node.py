"""A real node on the test's event loop. Clients reach it through its ports, as they reach a cluster.

Its lease clock stands still until a test calls `advance`, so a slow machine ends no lease. Call and close a
sync client on another thread, because the node can't answer while the loop is blocked.
"""

import asyncio
from collections import deque
from contextlib import asynccontextmanager, closing
from types import SimpleNamespace

import msgspec

import raftstate
from raftstate.config.settings import ClusterConfig, MemberConfig
from raftstate.pb.v1.pipeline_pb2 import CommandBatch
from raftstate.server.app.node import Node
from raftstate.server.app.stores import Stores
from raftstate.server.node.watch.stream import Watches
from raftstate.server.rpc.conversion import write_header
from raftstate.server.rpc.pipeline import serve_pipeline
from raftstate.supervisor import free_ports
from tests.client.fake_cluster import changes_in
from tests.server.app.settings import settings_in
from tests.support.waiting import HANG_S, until_async


@asynccontextmanager
async def running(folder, patch):
    url = f"127.0.0.1:{free_ports(1)[0]}"
    member = MemberConfig(id=1, name="n1", peer_address="127.0.0.1:1", client_address=url)
    cluster = ClusterConfig(cluster_id=5, members=(member,))
    changes = {"cluster": cluster, "listen_streams": "127.0.0.1:0", "disk_reserve_bytes": 0}
    settings = settings_in(folder, 1).model_copy(update=changes)
    with closing(Stores(settings)) as stores:
        node = Node(settings, stores, lambda: None, listen_peers=False, default_metrics=False)
        try:
            real = RealNode(node, url, patch)
            await node.start()
            await until_async(lambda: node.service.birth)
            yield real
        finally:
            await node.stop()


class RealNode:
    """`batches`, `reads` and `watch_streams` record what has arrived.

    Each of the next batches meets one of `faults`, and each of the next reads one of `read_errors`. New
    watches fail with `watch_error` while it is set. With `drops_events`, watches get no events.
    """

    def __init__(self, node, url, patch):
        self.url, self.machine, self.clock_ms = url, node.driver.machine, 0
        self.batches, self.reads, self.watch_streams = [], [], []
        self.faults, self.read_errors = deque(), deque()
        self.watch_error, self.drops_events = None, False
        self._node, self._open_reader = node, node.service.reader
        node.service.reader = self._reader
        node.service.watches = lambda: _WatchStream(node.service.watch_hub, self)
        node.driver.lease_clock.step = lambda _now_ns: self.clock_ms
        self.machine.expired_sessions = lambda _clock_ms: []  # `advance` doesn't move the clients' clocks
        patch.setattr("raftstate.server.node.consensus.housekeeping.GRACE_NS", 0)
        patch.setattr("raftstate.server.rpc.methods.serve_pipeline", self._serve_pipeline)
        # A busy disk can take longer than a client waits for these writes.
        patch.setattr("raftstate.client.batching.pipeline.CLOSE_SESSION_S", HANG_S)
        patch.setattr("raftstate.client.coordination.lock_queue.WITHDRAW_S", HANG_S)
        patch.setattr("raftstate.client.coordination.lock_queue.look_s", lambda _left_s: HANG_S)

    def connect(self):
        return raftstate.connect_async(self.url, timeout=HANG_S)

    @property
    def executed(self):
        with self._node._stores.state.read() as tables:
            return changes_in(tables)

    def keys(self):
        return sorted(key for key, value in dict(self.executed).items() if value is not None)

    def serials(self):
        return [[command.serial for command in batch.commands] for batch in self.batches]

    def commands(self, kind):
        """Return the received commands of one kind, for example "lease_renew"."""
        return [command for batch in self.batches for command in batch.commands if command.HasField(kind)]

    def watched_keys(self):
        streams = [stream for stream in self.watch_streams if not stream.is_closed]
        return [spec.start for stream in streams for spec in stream.creates if stream.whole_to(spec.watch_id)]

    async def advance(self, by_ms):
        """Move the lease clock, and wait until the node has ended the leases that are due."""
        self.clock_ms += by_ms
        await until_async(
            lambda: not (self._node._applier.is_busy or self.machine.expired_leases(self.clock_ms))
        )

    def header(self):
        return write_header(self._node.service, index=0, revision=self._node.service.revision)

    async def apply(self, batch):
        """Apply a batch without any fault, and return the reply."""
        requests, replies = asyncio.Queue(), asyncio.Queue()
        requests.put_nowait(batch.SerializeToString())
        requests.put_nowait(None)
        await self._node.methods["Pipeline/Write"].handler(
            SimpleNamespace(read=requests.get, write=replies.put)
        )
        return replies.get_nowait()

    def _reader(self, consistency, **options):
        self.reads.append(consistency)
        if self.read_errors:
            raise self.read_errors.popleft()
        return self._open_reader(consistency, **options)

    async def _serve_pipeline(self, service, loop_budget, stream):
        writing = asyncio.Lock()

        async def read():
            while (raw := await stream.read()) is not None:
                self.batches.append(CommandBatch.FromString(raw))
                if not self.faults:
                    break
                reply = await self.faults.popleft()(self, self.batches[-1])
                if reply is None:
                    raise raftstate.IndefiniteError("the node went away")
                await write(reply)
            return raw

        async def write(reply):
            async with writing:
                await stream.write(reply)

        await serve_pipeline(service, loop_budget, SimpleNamespace(read=read, write=write))


class _WatchStream(Watches):
    """Records its client's requests. `close` breaks it."""

    def __init__(self, hub, node):
        super().__init__(hub)
        self.node, self.creates, self.cancels = node, [], []
        node.watch_streams.append(self)

    async def create(self, spec, *, timeout_s):
        self.creates.append(spec)
        if self.node.watch_error:
            raise self.node.watch_error("refused on demand")
        await super().create(spec, timeout_s=timeout_s)

    def cancel(self, watch_id, error=None):
        self.cancels.append(watch_id)
        super().cancel(watch_id, error)

    async def next(self):
        news = await super().next()
        return msgspec.structs.replace(news, events=()) if self.node.drops_events else news
