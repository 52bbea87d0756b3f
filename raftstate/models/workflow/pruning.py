"""Deletes old checkpoints while others keep saving, without waiting for them.

A prune first writes a row that says which checkpoints new ones must no longer build on. Every writer of a
difference compares that row. From then on, no new checkpoint can depend on one that will be deleted, and all
that already do can be found. Of these, the ones to keep are stored again, whole.

Concurrent prunes are safe: none undoes another's row, and a checkpoint stored whole depends on nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from datetime import datetime, timedelta
from functools import partial

from raftstate.errors import DataLossError, InvalidArgumentError, OutOfRangeError
from raftstate.models.base.chain import pack
from raftstate.models.base.change import Change, claim_ended, commit, commit_all, unmoved
from raftstate.models.base.store import Timeout
from raftstate.models.codec import codec
from raftstate.models.workflow.checkpoints import Pruned, encode_row, link_of, parse_id, with_state
from raftstate.models.workflow.large_rows import Planned
from raftstate.models.workflow.rows import TOGETHER, CheckpointRows
from raftstate.protocol.compare import where
from raftstate.protocol.operations import Delete, Put

_DELETED_AT_ONCE = 100
"""Operations per transaction. A store may allow only 126."""


async def prune(
    rows: CheckpointRows,
    keep: int,
    older_than_s: float | None,
    keep_tagged: bool,
    now: datetime,
    timeout: Timeout,
) -> int:
    """Delete the checkpoints that are not to stay, and return their number; see `AsyncWorkflow.prune`."""
    ids = (await rows.ids(timeout))[keep:]
    if older_than_s is not None:
        before = now - timedelta(seconds=min(older_than_s, now.timestamp()))
        ids = ids[await rows.index_at(ids, before, timeout) :]
    if keep_tagged and ids:
        tagged = {*(await rows.tags(timeout)).values()}
        ids = [each for each in ids if each not in tagged]
    return await delete_checkpoints(rows, ids, timeout)


async def delete_checkpoints(rows: CheckpointRows, ids: Sequence[str], timeout: Timeout) -> int:
    """Delete checkpoints and return their number. All that remain can be restored.

    If a remaining checkpoint can't be stored whole, because it is damaged or its metadata fills its row,
    everything that it depends on stays.

    Args:
        rows: the workflow's rows.
        ids: the checkpoints to delete, newest first.
        timeout: seconds for each request.
    """
    if not ids:
        return 0
    await _mark_pruned(rows, parse_id(ids[0])[0], timeout)
    to_delete = set(ids)
    remaining = [each for each in await rows.ids(timeout) if each not in to_delete]
    for start in range(0, len(remaining), TOGETHER):
        batch = remaining[start : start + TOGETHER]
        needed = await asyncio.gather(*(_detach(rows, each, to_delete, timeout) for each in batch))
        to_delete.difference_update(*needed)
    for tag, holder in (await rows.tags(timeout)).items():
        if holder in to_delete:
            await _untag(rows, tag, holder, timeout)
    # Newest first, so that a checkpoint never exists without those that it depends on.
    deletes = [Change((), (Delete(rows.key(each)),)) for each in ids if each in to_delete]
    if not await commit_all(rows.store, deletes, at_once=_DELETED_AT_ONCE, timeout=timeout):
        raise claim_ended()
    await rows.chunks.collect_garbage(timeout)
    return len(deletes)


async def _mark_pruned(rows: CheckpointRows, sequence: int, timeout: Timeout) -> None:
    """Forbid new checkpoints to build on those up to a sequence."""

    async def prepare() -> Change:
        last_prune, revision = await rows.pruned(timeout)
        if last_prune.sequence >= sequence:
            return Change()
        put = Put(rows.pruned_key, codec.encode_row(Pruned(rows.workflow, sequence)))
        return Change((where(rows.pruned_key).mod_revision == revision,), (put,))

    await commit(rows.store, prepare, timeout=timeout)


async def _detach(
    rows: CheckpointRows, checkpoint_id: str, to_delete: set[str], timeout: Timeout
) -> set[str]:
    """Store a checkpoint whole if its base is to be deleted. If that fails, return the ids that it needs."""
    needed: set[str] = set()

    async def plan() -> Planned | None:
        row = await rows.store.get(rows.key(checkpoint_id), timeout=timeout)
        if row is None:
            return None
        try:
            _, record = rows.read(row)
        except DataLossError:
            return None  # it can't be restored anyway
        if record.base not in to_delete:
            return None
        try:
            loaded = await rows.load(checkpoint_id, timeout)
            whole = with_state(record, await pack(loaded.state, None), "")
        except (DataLossError, OutOfRangeError):
            needed.update((record.base, *link_of(checkpoint_id, record).bases))
            return None
        return Planned(whole.payload, partial(encode_row, whole), Change((unmoved(row.key, row),)))

    try:
        await rows.writer(checkpoint_id, timeout).commit(plan)
    except InvalidArgumentError:  # its metadata leaves no room in the row
        _, record = await rows.fetch(checkpoint_id, timeout)
        needed.update(filter(None, (record.base, *link_of(checkpoint_id, record).bases)))
    return needed


async def _untag(rows: CheckpointRows, tag: str, holder: str, timeout: Timeout) -> None:
    """Delete a tag unless another checkpoint has taken it over."""

    async def prepare() -> Change:
        row = await rows.store.get(rows.tag_key(tag), timeout=timeout)
        if row is None or rows.read_tag(row).id != holder:
            return Change()
        return Change((unmoved(row.key, row),), (Delete(row.key),))

    await commit(rows.store, prepare, timeout=timeout)
