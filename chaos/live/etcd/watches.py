"""Watches that resume as etcd's clients do: after the revision of the last event or progress message."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import grpc.aio
import msgspec

from chaos.live.etcd.calls import Calls
from chaos.live.etcd.load import WATCHED_PREFIX
from raftstate.pb.etcd import rpc_pb2 as pb

PROGRESS_S = 0.1
RETRY_S = 0.2


class Change(NamedTuple):
    """An event of a watch. The watched keys are never deleted."""

    revision: int
    key: bytes
    value: bytes


class Received(msgspec.Struct):
    """What a watcher got, over all its streams. `where`: such as "at n1"."""

    where: str
    messages: list[list[Change] | int] = []
    """The events of each message, or the revision of a progress message."""
    streams: int = 0

    @property
    def revision(self) -> int:
        """The revision up to which the watcher believes that it has all events."""
        last = self.messages[-1] if self.messages else 0
        return last if isinstance(last, int) else last[-1].revision


async def watch(received: Received, nodes: Sequence[Calls], stay_s: float | None = None) -> None:
    """Watch until cancelled. Go on at the next node when a stream ends, or after `stay_s`."""
    prefix = WATCHED_PREFIX.encode()
    for calls in itertools.cycle(nodes):
        create = pb.WatchCreate(key=prefix, range_end=prefix + b"\xff", start_revision=received.revision + 1)
        with suppress(
            grpc.aio.AioRpcError
        ):  # a watch that never resumes is judged by the events that it lacks
            async with calls.watch(create, PROGRESS_S, stay_s) as stream:
                async for message in stream:
                    if message.canceled:
                        break
                    _record(received, message)
        await asyncio.sleep(RETRY_S)


def _record(received: Received, message: pb.WatchResponse) -> None:
    if message.created:
        received.streams += 1
    else:
        changes = [Change(event.kv.mod_revision, event.kv.key, event.kv.value) for event in message.events]
        received.messages.append(changes or message.header.revision)
