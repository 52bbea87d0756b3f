"""Moves a store that has values in clear to encryption, while it serves.

1. The store becomes "moving". Clients with keys now write sealed values, and still read both kinds.
2. Nodes begin to refuse values in clear.
3. Each row in clear is written again, unless somebody was faster. It keeps its lease and its create revision,
   so locks and fencing tokens stay. This is repeated until a whole pass finds nothing to do.
4. An erase removes the old values from the history and the nodes' files. Only then is the store "encrypted".

If this is interrupted, the store goes on serving, and the next call continues.

`rewrite` makes the same passes after a rotation, for the values that are still under an old secret.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from msgspec.structs import replace

from raftstate.encryption.client import EncryptingClient
from raftstate.encryption.forgetting import pages
from raftstate.encryption.key_rows import Phase
from raftstate.encryption.keys import Keys, is_unsealed
from raftstate.encryption.sealing import generation_of, is_sealed
from raftstate.errors import (
    FailedPreconditionError,
    InvalidArgumentError,
    LeaseNotFoundError,
    NeededKeyMissingError,
)
from raftstate.models.base.middleware import send
from raftstate.models.base.names import gather_in_batches
from raftstate.models.base.records import now_ms
from raftstate.models.objects.encrypt_rows import Mover
from raftstate.protocol.operations import Put
from raftstate.protocol.types import KeyValue
from raftstate.protocol.wrapped_keys import CLEAR_TEXT, REQUIRED

_LOCK = "raftstate/keys/move"
_AT_ONCE = 100
_PAUSE_S = 0.5

_IsDue = Callable[[KeyValue, str | None], Awaitable[bool]]
"""Takes a row as it is stored, and its owner. Returns whether it must be written again."""


class Progress(NamedTuple):
    """The progress of a move. `read` and `waiting` are of this pass; rows wait while their job runs."""

    passes: int
    read: int
    written: int
    waiting: int


_Report = Callable[[Progress], None]


async def move(client: EncryptingClient, report: _Report) -> tuple[int, int]:
    """Encrypt all values. Return how many writes that took, and the index for `erase_progress`."""
    keys = client.encryption
    await _set_phase(keys, "moving")
    async with client.lock(_LOCK) as lock:
        await _set_phase(keys, "moving")  # another move may have ended meanwhile
        await keys.outlast_trust()
        await keys.outlast_trust()  # for the writes in clear that are still on their way
        await keys.raw._execute(Put(REQUIRED, b""), None)
        await client.upkeep()  # what has expired would otherwise look as if it was just written
        written = await _run_passes(client, _is_clear, lock.held(), report)
        erased = await keys.raw.erase(CLEAR_TEXT)  # this erases the history of all keys
        await _set_phase(keys, "encrypted")
    return written, erased.index


async def _is_clear(stored: KeyValue, owner: str | None) -> bool:
    return not is_sealed(stored.value)


async def rewrite(client: EncryptingClient, report: _Report) -> tuple[int, int]:
    """Seal all values under the newest secrets, and erase the history. The result is as for `move`."""
    keys = client.encryption

    async def is_old(stored: KeyValue, owner: str | None) -> bool:
        key = await keys.key_of(await keys.fresh(None), owner, None)
        return generation_of(stored.value) < len(key.secrets) - 1

    if await keys.phase(None) != "encrypted":
        raise FailedPreconditionError(
            "this store still has values in clear; run `raftstate keys init --move`"
        )
    async with client.lock(_LOCK) as lock:
        await client.upkeep()  # what has expired would otherwise look as if it was just written
        written = await _run_passes(client, is_old, lock.held(), report)
        return written, (await keys.raw.erase(CLEAR_TEXT)).index


async def _run_passes(client: EncryptingClient, is_due: _IsDue, holds_lock: object, report: _Report) -> int:
    """Go over all rows until nothing is left to do. Return the number of writes."""
    done = Progress(0, 0, 0, 0)
    while True:
        before = done.written
        done = await _one_pass(client, is_due, Mover(client, holds_lock), done, report)
        if done.written == before and not done.waiting:
            return done.written
        if done.written == before:
            await asyncio.sleep(_PAUSE_S)


async def _set_phase(keys: Keys, phase: Phase) -> None:
    while (cache := await keys.refresh(None)).root.phase != phase:
        root = replace(cache.root, phase=phase)
        if cache.root.phase == "encrypted":
            root = replace(root, reopened_ms=max(root.reopened_ms + 1, now_ms()))
        await keys.replace_root(cache, root)


async def _one_pass(
    client: EncryptingClient, is_due: _IsDue, mover: Mover, before: Progress, report: _Report
) -> Progress:
    async def write(stored: KeyValue) -> bool | None:
        """Return whether a row was written; None: it must wait for the next pass."""
        for row in await client.encryption.opened((stored,), None):
            try:
                change = await mover.prepare(row, await is_due(stored, row.owner))
                if change is None or not change.operations:
                    return None if change is None else False
                return True if (await send(client, change, None)).succeeded else None
            except (LeaseNotFoundError, NeededKeyMissingError):
                return None
            except InvalidArgumentError as error:
                raise InvalidArgumentError(f"can't encrypt {row.key!r:.200}: {error.message}") from error
        return False

    done = Progress(before.passes + 1, 0, before.written, 0)
    async for page in pages(client.encryption.raw, None, None, None):
        rows = [row for row in page if not is_unsealed(row.key)]
        results = await gather_in_batches(write, rows, _AT_ONCE)
        written = done.written + results.count(True)
        waiting = done.waiting + results.count(None)
        done = Progress(done.passes, done.read + len(results), written, waiting)
        report(done)
    return done
