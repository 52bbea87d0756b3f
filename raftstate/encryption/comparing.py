"""Commits transactions that compare encrypted values.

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
from raftstate.encryption import keeping
from raftstate.encryption.keys import Keys
from raftstate.errors import ConflictError, InvalidArgumentError
from raftstate.protocol.compare import Compare, where
from raftstate.protocol.operations import Delete, Get, Put
from raftstate.protocol.types import KeyValue, Timeout, TxnResult

_ATTEMPTS_MAX = 200
_PICKING_COMPARES_MAX = 16
"""Each takes a read, and room in the transaction."""
_REMEMBERED_MAX = 10_000
_REMEMBERED_BYTES_MAX = 1_000

_Rows = dict[bytes, KeyValue | None]


async def commit(keys: Keys, command: TxnCommand, timeout: Timeout) -> TxnResult:
    """Commit a transaction with any compares."""
    checked = [each for each in command.compares if each.target == "value"]
    if not checked and not _needs_spare_branch(command):
        return await keeping.commit(keys, command.compares, command.success, command.failure, timeout)
    if _must_pick_branch(command):
        checked = list(command.compares)
    if any(each.range_end for each in checked):
        raise InvalidArgumentError(
            "encrypted values can be compared only key by key. If `otherwise` writes, the other compares of"
            " that transaction must name single keys, too",
            field="compares",
        )
    is_turn = False
    while not is_turn:
        async with keys.turn(("compare", checked[0].key)) as is_turn:
            # Out of turn, a task tries only once. Otherwise all waiting tasks would refuse each other.
            attempts = _ATTEMPTS_MAX if is_turn else 1
            done = await _try_commit(keys, command, checked, attempts, timeout)
        if done is not None:
            return done
    raise ConflictError(
        f"the value of {checked[0].key!r:.200} changed {_ATTEMPTS_MAX} times while it was compared; nothing"
        " was written"
    )


def _needs_spare_branch(command: TxnCommand) -> bool:
    """Return whether the client should choose the branch, so that `keeping` can guard its puts."""
    return (
        _must_pick_branch(command)
        and any(map(keeping.keeps_owner, (*command.success, *command.failure)))
        and 0 < len(command.compares) <= _PICKING_COMPARES_MAX
        and not any(each.range_end for each in command.compares)
    )


def _must_pick_branch(command: TxnCommand) -> bool:
    """Return whether the client must choose the branch itself, and so evaluate all compares.

    A changed row sends the transaction into its second branch. If that has writes, it must not run by chance.
    """
    return any(isinstance(each, Put | Delete) for each in command.failure)


async def _try_commit(
    keys: Keys, command: TxnCommand, checked: Sequence[Compare], count: int, timeout: Timeout
) -> TxnResult | None:
    """Commit a transaction; None: a compared row has changed in each of `count` attempts.

    `checked`: the compares that the client evaluates itself.
    """
    picks_branch = _must_pick_branch(command)
    remembered = (keys.trusted() or await keys.fresh(timeout)).compared
    rows: _Rows = {each.key: remembered.get(each.key) for each in checked}
    if picks_branch or not _all_hold(checked, rows):
        rows = dict(zip(rows, await asyncio.gather(*(_get(keys, key, timeout) for key in rows)), strict=True))
    others = () if picks_branch else tuple(each for each in command.compares if each.target != "value")
    gets = tuple(map(Get, rows))
    otherwise = gets if picks_branch else gets + command.failure
    for _ in range(count):
        holds = _all_hold(checked, rows)
        unchanged = tuple(where(key).mod_revision == _revision(row) for key, row in rows.items())
        branch = command.success if holds else command.failure
        compares = unchanged + others if holds else unchanged
        done = await keeping.commit(keys, compares, branch, otherwise, timeout)
        if done.succeeded:
            written = (each for each in branch if isinstance(each, Put) and each.key in rows)
            _remember(remembered, rows | {put.key: _row_after(put, done.revision) for put in written})
            return TxnResult(done.revision, holds, done.responses)
        before = list(map(_revision, rows.values()))
        rows = {key: row if isinstance(row, KeyValue) else None for key, row in zip(rows, done, strict=False)}
        is_unchanged = before == list(map(_revision, rows.values()))
        if not picks_branch and (is_unchanged or not _all_hold(checked, rows)):
            return TxnResult(done.revision, False, done.responses[len(gets) :])
    return None


async def _get(keys: Keys, key: bytes, timeout: Timeout) -> KeyValue | None:
    row = await keys.raw.get(key, timeout=timeout)
    if row is None:
        return None
    cache = await keys.for_rows((row,), timeout)
    keeping.note(cache, row)
    return cache.open(row)


def _all_hold(compares: Sequence[Compare], rows: _Rows) -> bool:
    return all(each._holds_for(rows[each.key]) for each in compares)


def _revision(row: KeyValue | None) -> int:
    return 0 if row is None else row.mod_revision


def _row_after(put: Put, revision: int) -> KeyValue:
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
