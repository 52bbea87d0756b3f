"""Transactions that compare values.

Equal values are sealed differently, so a node can't compare them. The client reads these rows, compares them
itself, and lets the node check that they are unchanged. If one has changed, it begins again. So the
transaction still happens in one step, and the caller notices nothing but the time.

The client remembers small rows that it has compared, and its own writes to them. A writer that is alone
therefore needs no read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from raftstate.client.txn import TxnCommand
from raftstate.encryption import writing
from raftstate.encryption.keys import Keys
from raftstate.errors import ConflictError, InvalidArgumentError
from raftstate.protocol.compare import Compare, where
from raftstate.protocol.operations import Delete, Get, Put
from raftstate.protocol.types import KeyValue, TxnResult

_ATTEMPTS_MAX = 200
_REMEMBERED_MAX, _REMEMBERED_BYTES_MAX = 10_000, 1_000

_Rows = dict[bytes, KeyValue | None]


async def commit(keys: Keys, command: TxnCommand, timeout: float | None) -> TxnResult:
    """Commit a transaction with any compares."""
    ours = [each for each in command.compares if each.target == "value"]
    if not ours:
        return await writing.commit(keys, command.compares, command.success, command.failure, timeout)
    # A changed row sends the transaction into its second branch. If that has writes, it must not run by
    # chance, so the client chooses the branch, and needs all compares for that.
    chooses = any(isinstance(each, Put | Delete) for each in command.failure)
    ours = list(command.compares) if chooses else ours
    if any(each.range_end for each in ours):
        raise InvalidArgumentError(
            "encrypted values can be compared only key by key. If `otherwise` writes, the other compares of"
            " that transaction must name single keys, too",
            field="compares",
        )
    is_turn = False
    while not is_turn:
        async with keys.turn(("compare", ours[0].key)) as is_turn:
            # Out of turn, it tries only once. Otherwise all that have waited would refuse each other.
            done = await _attempts(keys, command, ours, chooses, _ATTEMPTS_MAX if is_turn else 1, timeout)
        if done is not None:
            return done
    raise ConflictError(
        f"the value of {ours[0].key!r:.200} changed {_ATTEMPTS_MAX} times while it was compared; nothing was"
        " written"
    )


async def _attempts(
    keys: Keys, command: TxnCommand, ours: Sequence[Compare], chooses: bool, count: int, timeout: float | None
) -> TxnResult | None:
    """Return None if a compared row has changed in each of `count` attempts."""
    remembered = (keys.trusted() or await keys.fresh(timeout)).compared
    rows: _Rows = {each.key: remembered.get(each.key) for each in ours}
    if chooses or not _hold(ours, rows):
        rows = dict(zip(rows, await asyncio.gather(*(_get(keys, key, timeout) for key in rows)), strict=True))
    others = () if chooses else tuple(each for each in command.compares if each.target != "value")
    gets = tuple(map(Get, rows))
    otherwise = gets if chooses else gets + command.failure
    for _ in range(count):
        holds = _hold(ours, rows)
        unchanged = tuple(where(key).mod_revision == _revision(row) for key, row in rows.items())
        branch = command.success if holds else command.failure
        compares = unchanged + others if holds else unchanged
        done = await writing.commit(keys, compares, branch, otherwise, timeout)
        if done.succeeded:
            written = (each for each in branch if isinstance(each, Put) and each.key in rows)
            _remember(remembered, rows | {put.key: _row(put, done.revision) for put in written})
            return TxnResult(done.revision, holds, done.responses)
        before = list(map(_revision, rows.values()))
        rows = {key: row if isinstance(row, KeyValue) else None for key, row in zip(rows, done, strict=False)}
        if not chooses and (before == list(map(_revision, rows.values())) or not _hold(ours, rows)):
            return TxnResult(done.revision, False, done.responses[len(gets) :])
    return None


async def _get(keys: Keys, key: bytes, timeout: float | None) -> KeyValue | None:
    row = await keys.raw.get(key, timeout=timeout)
    return row and (await keys.for_rows((row,), timeout)).open(row)


def _hold(compares: Sequence[Compare], rows: _Rows) -> bool:
    return all(each.holds_for(rows[each.key]) for each in compares)


def _revision(row: KeyValue | None) -> int:
    return 0 if row is None else row.mod_revision


def _row(put: Put, revision: int) -> KeyValue:
    """Return a row as it was written. Only its value and its revision are right."""
    return KeyValue(put.key, put.value, 0, revision, 0)


def _remember(remembered: dict[bytes, KeyValue], rows: _Rows) -> None:
    if len(remembered) > _REMEMBERED_MAX:
        remembered.clear()
    for key, row in rows.items():
        if row is not None and len(row.value) <= _REMEMBERED_BYTES_MAX:
            remembered[key] = row
        else:
            remembered.pop(key, None)
