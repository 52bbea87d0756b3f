"""The few methods through which a client sends and receives all values.

A client with encryption keys overrides them, to encrypt and decrypt (`raftstate.encryption.client`). The
versions here are for a client without encryption keys. They refuse to write a value with an `owner`, which
asks for encryption, and to return a sealed (encrypted) value. So a program that was started without its
encryption keys fails, and neither stores plain text nor reads ciphertext.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterator, Sequence
from typing import TypeVar

from raftstate import models
from raftstate.client.api.base import BaseClient
from raftstate.client.connection.methods import RANGE
from raftstate.client.many import ManyReader
from raftstate.client.txn import TxnCommand
from raftstate.errors import ConfigError, IndefiniteError
from raftstate.pb.v1 import common_pb2, kv_pb2, txn_pb2
from raftstate.protocol.operations import Operation, Put
from raftstate.protocol.results import range_result
from raftstate.protocol.sealed import owner_needs_keys, refuse_sealed
from raftstate.protocol.types import (
    DeleteResult,
    IfStale,
    KeyValue,
    PutResult,
    RangeResult,
    Timeout,
    TxnResult,
)

T = TypeVar("T")


class ValueCalls(BaseClient):
    """The part of a client that values pass through."""

    encryption: models.Encryption | None = None
    """The client's encryption keys, which the models use; None: it has none."""
    _is_raw = False
    """Whether sealed values are returned as they are stored, and not refused."""

    def _put(self, put: Put, timeout: Timeout) -> Awaitable[PutResult]:
        """Run a put. The caller must not use `put` again, because an encrypting client may change it in
        place.

        Only a put with an owner, or one that returns the previous value, needs the checks of `_write`.
        """
        return self._write(put, timeout) if put.prev_kv or put.owner else self._execute(put, timeout)

    async def _write(self, operation: Operation[T], timeout: Timeout) -> T:
        """Run a put, a delete, an erase or a transaction.

        If the result has a sealed value, this raises `IndefiniteError`, because the write has happened by
        then.
        """
        _refuse_owners(operation)
        result = await self._execute(operation, timeout)
        if not self._is_raw:
            try:
                refuse_sealed(_pairs_in(result))
            except ConfigError as error:
                raise IndefiniteError(f"the call was run, but {error.message}") from error
        return result

    async def _as_sent(self, command: TxnCommand, timeout: Timeout) -> TxnCommand:
        """Return a transaction as `_write` would send it, without sending it. An encrypting client seals it
        here.

        The transaction must not compare values, and its `failure` branch must be empty.
        """
        _refuse_owners(command)
        return command

    async def _opened(self, key: bytes, pair: KeyValue | None, timeout: Timeout) -> KeyValue | None:
        """Check and return the pair that a get of `key` has read. An encrypting client decrypts it here."""
        if not self._is_raw:
            refuse_sealed((pair,))
        return pair

    async def _page(
        self, request: kv_pb2.RangeRequest, timeout: Timeout, if_stale: IfStale = "forward"
    ) -> tuple[RangeResult, common_pb2.ResponseHeader]:
        """Read one page of a range. Return it with the response's header."""
        return self._page_in(request, await self._read(RANGE, request, timeout, if_stale))

    async def _pages(
        self, requests: Sequence[kv_pb2.RangeRequest], timeout: Timeout
    ) -> list[tuple[RangeResult, common_pb2.ResponseHeader]]:
        """Do the same as `_page` for many linearizable ranges, with few requests."""
        return [*map(self._page_in, requests, await ManyReader(self, timeout).read(requests))]

    def _page_in(
        self, request: kv_pb2.RangeRequest, reply: kv_pb2.RangeResponse
    ) -> tuple[RangeResult, common_pb2.ResponseHeader]:
        page = range_result(reply, by_key=request.sort_order == txn_pb2.SORT_ORDER_NONE)
        if not self._is_raw:
            refuse_sealed(page.kvs)
        return page, reply.header


def _refuse_owners(operation: object) -> None:
    """Raise InvalidArgumentError if an operation is or contains a put with an owner."""
    operations = operation.success + operation.failure if isinstance(operation, TxnCommand) else (operation,)
    for each in operations:
        if isinstance(each, Put) and each.owner:
            raise owner_needs_keys(each.owner)


def _pairs_in(result: object) -> Iterator[KeyValue | None]:
    """Yield the key-value pairs in a write's result. A put without a previous pair yields None."""
    for each in result.responses if isinstance(result, TxnResult) else (result,):
        if isinstance(each, PutResult):
            yield each.prev_kv
        elif isinstance(each, KeyValue):
            yield each
        elif isinstance(each, DeleteResult):
            yield from each.prev_kvs
        elif isinstance(each, RangeResult):
            yield from each.kvs
