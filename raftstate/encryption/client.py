"""The encrypting client: it encrypts ("seals") each value that it sends, and decrypts ("opens") answers.

All other calls of a client are built on the few calls here, so they need no code for encryption.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from datetime import timedelta
from typing import Any, TypeVar

from typing_extensions import override

from raftstate.client.api.kv import PORTION, KvCalls
from raftstate.client.async_client import AsyncClient
from raftstate.client.connection.connections import Connections, to_nodes
from raftstate.client.connection.engine import POSTGRES, engine_of, require_erasing
from raftstate.client.connection.transport import Transport
from raftstate.client.txn import TxnCommand
from raftstate.client.watch.watch import AsyncWatch
from raftstate.encryption import comparing, forgetting, keeping, reading, writing
from raftstate.encryption.answers import check_rows
from raftstate.encryption.keyring import Keyring
from raftstate.encryption.keys import Keys
from raftstate.encryption.sealing import OwnerKey
from raftstate.encryption.watching import OpeningWatch
from raftstate.errors import FailedPreconditionError, WrongClusterError
from raftstate.pb.v1 import common_pb2, kv_pb2, watch_pb2
from raftstate.protocol import limits
from raftstate.protocol.effects import WholeCall
from raftstate.protocol.limits import TIMEOUT_S_DEFAULT
from raftstate.protocol.operations import Delete, Erase, Operation, Put
from raftstate.protocol.sealed import Owner, bound, checked_owner
from raftstate.protocol.types import (
    ForgetResult,
    IfStale,
    KeyValue,
    PutResult,
    RangeResult,
    Timeout,
    answered_by,
)

T = TypeVar("T")


class _Raw(KvCalls):
    """Reads and writes values as they are stored, through the connections of another client."""

    _is_raw = True

    def __init__(self, client: AsyncClient) -> None:
        super().__init__(client.endpoints, timeout=client.timeout_s)
        self._client = client

    def _connected(self) -> Connections:
        return self._client._connected()

    def _execute(self, operation: Operation[T], timeout: Timeout, *, first: bool = False) -> Any:
        return self._client._execute(operation, timeout, first=first)

    def _read(self, *arguments: Any, **named: Any) -> Any:
        return self._client._read(*arguments, **named)

    async def _opened(self, key: bytes, pair: KeyValue | None, timeout: Timeout) -> KeyValue | None:
        check_rows((pair,), key)
        return pair

    def _page_in(
        self, request: kv_pb2.RangeRequest, reply: kv_pb2.RangeResponse
    ) -> tuple[RangeResult, common_pb2.ResponseHeader]:
        page, header = super()._page_in(request, reply)
        check_rows(page.kvs, request.key, request.range_end)
        return page, header


class EncryptingClient(AsyncClient):
    """An `AsyncClient` with keys. `raftstate.connect_async` makes it."""

    encryption: Keys

    def __init__(
        self,
        endpoints: tuple[str, ...],
        *,
        keyring: Keyring,
        timeout: float | timedelta = TIMEOUT_S_DEFAULT,
        cluster_id: int = 0,
        transport: Callable[[], Transport] = to_nodes,
    ) -> None:
        super().__init__(endpoints, timeout=timeout, cluster_id=cluster_id, transport=transport)
        self.encryption = Keys(_Raw(self), keyring)

    @override
    def _reset_after_loss(self, error: WrongClusterError) -> None:
        super()._reset_after_loss(error)
        self.encryption.distrust()

    # ---- on the way out

    @override
    def _put(self, put: Put, timeout: Timeout) -> Awaitable[PutResult]:
        cache = self.encryption.trusted()
        if cache is not None and not put.prev_kv and cache.root.phase != "announced":
            if keeping.keeps_owner(put):
                return keeping.put(self.encryption, cache, put, timeout)
            # The fast path: the key is in memory.
            key: OwnerKey | None = cache.store_key
            if put.owner:
                owner = bound(put.owner)
                key = None if type(owner) is Owner else cache.by_name.get(owner)
            if key is not None:
                return self._execute(writing.seal(put, key), timeout)
        return self._write(put, timeout)

    @override
    async def _put_all(self, puts: Sequence[Put], timeout: Timeout) -> list[PutResult]:
        cache = await self.encryption.fresh(timeout)
        if cache.root.phase != "announced" and any(map(keeping.keeps_owner, puts)):
            return await keeping.put_all(self.encryption, cache, puts, timeout)
        sealed = []
        for put in puts:
            sealed.append(await writing.prepare_put(self.encryption, cache, put, timeout))
            if not len(sealed) % PORTION:
                await asyncio.sleep(0)
        return await self._execute_all(sealed, timeout)

    @override
    async def _write(self, operation: Operation[T], timeout: Timeout) -> Any:
        keys = self.encryption
        if isinstance(operation, TxnCommand):
            return await comparing.commit(keys, operation, timeout)
        if isinstance(operation, Erase):
            writing.refuse_key_row(operation.key)
            return await self._execute(operation, timeout)
        assert isinstance(operation, Put | Delete)
        if keeping.keeps_owner(operation) and (cache := await keys.fresh(timeout)).root.phase != "announced":
            return await keeping.put(keys, cache, operation, timeout)
        return await writing.write(keys, operation, timeout)

    @override
    async def _as_sent(self, command: TxnCommand, timeout: Timeout) -> TxnCommand:
        return await keeping.as_sent(self.encryption, command, timeout)

    # ---- on the way in

    @override
    async def _opened(self, key: bytes, pair: KeyValue | None, timeout: Timeout) -> KeyValue | None:
        check_rows((pair,), key)
        cache = await self.encryption.for_rows(() if pair is None else (pair,), timeout)
        if pair is None:
            return None
        keeping.note(cache, pair)
        opened = cache.open(pair)
        return None if opened is None else answered_by(pair.node_id, opened)

    @override
    async def _page(
        self, request: kv_pb2.RangeRequest, timeout: Timeout, if_stale: IfStale = "forward"
    ) -> tuple[RangeResult, common_pb2.ResponseHeader]:
        return await reading.read_page(self.encryption, request, timeout, if_stale)

    @override
    async def _pages(
        self, requests: Sequence[kv_pb2.RangeRequest], timeout: Timeout
    ) -> list[tuple[RangeResult, common_pb2.ResponseHeader]]:
        return await reading.read_pages(self.encryption, requests, timeout)

    @override
    def _watch(self, request: watch_pb2.WatchCreate) -> AsyncWatch:
        return OpeningWatch(
            lambda: self._connected().watcher,
            self._revision_to_reach,
            request,
            self.timeout_s,
            self.encryption,
        )

    # ---- forgetting

    @override
    async def forget(
        self,
        owner: str,
        *,
        sweep: bool = True,
        plain: bool = False,
        copies_expire: bool = False,
        timeout: Timeout = None,
    ) -> ForgetResult:
        if plain and await self.encryption.phase(timeout) == "announced":
            return await super().forget(owner, plain=plain, timeout=timeout)
        limits.check_flag(copies_expire, "copies_expire")
        if engine_of(self.endpoints) is not POSTGRES:
            require_erasing(
                self.endpoints,
                "can forget: an etcd would keep the owner's key in its history, its free pages and its"
                " snapshots",
            )
        elif not copies_expire:
            raise FailedPreconditionError(
                "nobody was forgotten: PostgreSQL would keep the owner's key in its WAL, its backups and its"
                " free pages, which raftstate can't reach. If you expire those yourself, say so with"
                " copies_expire=True, or --copies-expire",
                field="copies_expire",
            )
        limits.check_flag(sweep, "sweep")
        with WholeCall():
            return await forgetting.forget(self.encryption, str(checked_owner(owner)), sweep, timeout)

    @override
    async def upkeep(self, *, timeout: Timeout = None) -> dict[str, int]:
        with WholeCall():
            swept = await forgetting.sweep(self.encryption, timeout)
            return await super().upkeep(timeout=timeout) | {"rows of forgotten owners": swept}
