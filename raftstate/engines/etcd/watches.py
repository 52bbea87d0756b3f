"""The stream of watches, which maps to etcd's own."""

from __future__ import annotations

import asyncio

from raftstate.client.connection.errors import RpcFailure, StatusCode, not_applied
from raftstate.client.connection.transport import LazyStream, Stream
from raftstate.engines.etcd.calls import RANGE, WATCH
from raftstate.engines.etcd.logins import is_stale
from raftstate.engines.etcd.members import Members
from raftstate.engines.etcd.messages import end_of, error_of, header, number, pair
from raftstate.pb.etcd import rpc_pb2 as etcd
from raftstate.pb.v1 import common_pb2, watch_pb2

LOOK_S = 5.0
"""After so much silence, the member may be cut off from the others. Raftstate's own nodes prove the opposite
with progress notifications.
"""
ASK_S = 2.0

_NO_PUT = etcd.WatchCreate.NOPUT
_NO_DELETE = etcd.WatchCreate.NODELETE


class WatchStream:
    """Implements `connection.transport.Stream` for watches.

    Args:
        members: the etcd's members.
        address: the member that serves the watches.
    """

    def __init__(self, members: Members, address: str) -> None:
        self._members = members
        self._address = address
        self._stream = LazyStream(self._open)
        self._token = ""
        """The token that the stream has begun with. etcd checks it for each new watch."""
        self._asked: dict[int, etcd.WatchCreate] = {}
        """The watches that are not created yet, by watch id."""
        self._reading: asyncio.Future[etcd.WatchResponse | None] | None = None

    async def write(self, message: watch_pb2.WatchRequest) -> None:
        """Create or end a watch. Raises `RpcFailure`."""
        kind = message.WhichOneof("request")
        if kind == "create":
            await self._create(message.create)
        elif kind == "cancel":
            etcd_request = etcd.WatchCancel(watch_id=message.cancel.watch_id)
            await self._stream.write(etcd.WatchRequest(cancel_request=etcd_request))

    async def read(self) -> watch_pb2.WatchResponse | None:
        """Return the member's next message, or an empty one that shows that it is alive. Raises
        `RpcFailure`.
        """
        if self._reading is None:
            self._reading = asyncio.ensure_future(self._stream.read())
        await asyncio.wait((self._reading,), timeout=LOOK_S)
        if not self._reading.done():
            return await self._check_member()
        found = self._reading.result()
        self._reading = None
        if found is None:
            return None
        self._members.history.raise_if_lost()
        if found.created and found.canceled and found.cancel_reason:
            await self._check_token(found.cancel_reason)
        newest = found.events[-1] if found.events else None
        if newest is None or newest.type:
            self._members.history.note(found.header)
        else:
            self._members.history.note(found.header, newest.kv.key, newest.kv.mod_revision)
        return self._convert(found)

    def cancel(self) -> None:
        """End all watches."""
        self._stream.cancel()
        if self._reading is not None:
            self._reading.cancel()

    async def _open(self) -> Stream[etcd.WatchRequest, etcd.WatchResponse]:
        # A restored etcd would accept a watch from a revision that it has not reached, and skip all before.
        self._members.doubt(self._address)
        await self._members.check(self._address, ASK_S)
        self._token = await self._members.token(self._address, ASK_S)
        return self._members.stream(self._address, WATCH)

    async def _check_token(self, reason: str) -> None:
        """Raise `RpcFailure` if a watch was refused for the stream's token. The client then moves all watches
        to a new stream, where each goes on from its own revision.
        """
        # Some etcds answer a stale token with "permission denied". A read tells the two apart, and logs in.
        await self._latest_revision(next(iter(self._asked.values())).key)
        if is_stale(reason) or await self._members.token(self._address, ASK_S) != self._token:
            raise RpcFailure(self._address, StatusCode.UNAVAILABLE, "the stream's token is stale", None)

    async def _latest_revision(self, key: bytes) -> int | None:
        """Return the latest revision; None: the user may not read this key. Any read shows that revision, but
        a user may be allowed to read only the keys that it watches.
        """
        request = etcd.RangeRequest(key=key, count_only=True)
        try:
            found = await self._members.unary(self._address, RANGE, request, ASK_S)
        except RpcFailure as failure:
            if failure.status is not StatusCode.PERMISSION_DENIED:
                raise
            return None
        return found.header.revision

    async def _create(self, create: watch_pb2.WatchCreate) -> None:
        start = create.start_revision
        if not start:
            # Begin after the latest revision. The member may lag behind, and by itself it would begin with
            # past changes. If the etcd refuses the read, it refuses the watch, too.
            latest = await self._latest_revision(create.key)
            start = 0 if latest is None else latest + 1
        end = end_of(create.range_end)
        if end and end <= create.key:
            end = create.range_end  # the watch is on raftstate's reserved keys, which an etcd allows
        wanted = etcd.WatchCreate(
            watch_id=create.watch_id,
            key=create.key,
            range_end=end,
            start_revision=number(start),
            prev_kv=create.prev_kv,
            progress_notify=True,
            fragment=True,
            filters=[_NO_PUT] * create.no_put + [_NO_DELETE] * create.no_delete,
        )
        self._asked[create.watch_id] = wanted
        await self._stream.write(etcd.WatchRequest(create_request=wanted))

    async def _check_member(self) -> watch_pb2.WatchResponse:
        found = await self._members.status(self._address, ASK_S)
        if not found.leader:
            raise RpcFailure(self._address, StatusCode.UNAVAILABLE, "hears no leader", None)
        return watch_pb2.WatchResponse(header=header(found.header))

    def _convert(self, found: etcd.WatchResponse) -> watch_pb2.WatchResponse:
        watch_id = found.watch_id
        converted = watch_pb2.WatchResponse(header=header(found.header))
        if found.created and "permission denied" in found.cancel_reason:
            # It may not say which watch this is. But it answers in the order in which they were created.
            refused_id = next(iter(self._asked))
            del self._asked[refused_id]
            status = StatusCode.PERMISSION_DENIED
            error = error_of(RpcFailure(self._address, status, found.cancel_reason, None))
            converted.canceled.add(watch_id=refused_id, error=error)
            return converted
        if watch_id < 0:
            raise RpcFailure(self._address, StatusCode.UNAVAILABLE, found.cancel_reason, None)
        if found.created:
            asked = self._asked.pop(watch_id, None)
            if asked is None:  # so one watch would get the events of another
                text = "numbers watches by itself, as a gRPC proxy does; name the etcd's members in the URL"
                raise RpcFailure(self._address, StatusCode.UNAVAILABLE, text, None)
            converted.created.add(watch_id=watch_id, start_revision=asked.start_revision)
        if found.canceled:
            canceled = converted.canceled.add(watch_id=watch_id, compacted_revision=found.compact_revision)
            if found.compact_revision:
                text = f"the history before revision {found.compact_revision} is compacted"
                canceled.error.CopyFrom(not_applied(common_pb2.ERROR_CODE_OUT_OF_RANGE, text))
                canceled.error.compacted_revision = found.compact_revision
            elif found.cancel_reason:
                canceled.error.CopyFrom(not_applied(common_pb2.ERROR_CODE_INVALID, found.cancel_reason))
        elif found.events:
            converted.events.add(watch_ids=[watch_id], events=map(_event, found.events))
        elif not found.created:
            converted.progress.append(watch_id)
        return converted


def _event(event: etcd.Event) -> watch_pb2.Event:
    kind = watch_pb2.Event.KIND_DELETE if event.type else watch_pb2.Event.KIND_PUT
    converted = watch_pb2.Event(kind=kind, kv=pair(event.kv))
    if event.HasField("prev_kv"):
        converted.prev_kv.CopyFrom(pair(event.prev_kv))
    return converted
