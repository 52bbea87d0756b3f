"""Views of owners' memories. Viewing a memory does not count as using it."""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from raftstate.errors import NotFoundError
from raftstate.models import MemoryVersion
from raftstate.models.base.filters import moment_of
from raftstate.models.base.store import Row
from raftstate.models.memory.rows import KIND, MemoryRecord, MemoryRows
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import Span, span_of
from raftstate.ui.views import lists
from raftstate.ui.views.lists import LIMIT, After, Limit, Name, Page, Prefix, Since, Until

KEYS = lists.named(KIND)


class MemoryOwner(msgspec.Struct, frozen=True):
    """Somebody who has memories. `active_at`: when one was last written."""

    owner: str
    count: int
    active_at: datetime


class MemoryLine(msgspec.Struct, frozen=True):
    """A memory in a list. A decision has `because`, and later its `result` and `score`."""

    id: str
    kind: str
    text: str
    because: str | None
    result: str | None
    score: float | None
    times: int
    updated_at: datetime


class Remembered(MemoryLine, frozen=True):
    """A memory with its versions, the newest first."""

    metadata: dict[str, Any]
    expires_at: datetime | None
    versions: list[MemoryVersion]


async def owners(
    visitor: Visitor, *, prefix: Prefix = "", after: After = "", limit: Limit = LIMIT
) -> Page[MemoryOwner]:
    """List those who have memories, by name."""

    async def shown(row: Row) -> MemoryOwner | None:
        owner = await lists.name_in(visitor.store, row)
        if owner is None or not owner.startswith(prefix):
            return None
        head = await MemoryRows(visitor.store, owner, None).head()
        return MemoryOwner(owner, head.count, moment_of(head.time_us)) if head and head.count else None

    span = lists.named(KIND, prefix="" if visitor.client.encryption else prefix)  # keys have only a hash then
    return await lists.page(visitor, [span], lists.first_rows_of(visitor.store), shown, after, limit)


async def memory(
    visitor: Visitor,
    *,
    owner: Name,
    kind: str = "",
    words: Annotated[str, Meta(description="Only those that contain all of these.")] = "",
    since: Since = "",
    until: Until = "",
    after: After = "",
    limit: Limit = LIMIT,
) -> Page[MemoryLine]:
    """List the memories of an owner, the newest first."""
    rows = MemoryRows(visitor.store, owner, None)
    wanted = words.casefold().split()

    # Not by `search`: the first one reads all memories of the owner.
    def shown(record: MemoryRecord) -> MemoryLine | None:
        if not all(word in record.searched.casefold() for word in wanted):
            return None
        decision = (record.because, record.result, record.score)
        updated_at = moment_of(record.updated_us)
        return MemoryLine(record.id, record.kind, record.text, *decision, record.times, updated_at)

    await lists.prepare_owner(visitor, owner)
    await rows.find_prefix()
    span = rows.list_of(kind or None, lists.period_of(since, until))
    return await lists.page_of_records(visitor, rows, span, shown, after, limit)


async def remembered(visitor: Visitor, *, owner: Name, id: Name) -> Remembered:
    """Show a memory, and what it said before."""
    found = await visitor.client.memory(owner).get(id)
    if found is None:
        raise NotFoundError(f"{owner!r:.80} has no memory {id!r:.80}; it may be forgotten", field="id")
    fields = {name: getattr(found, name) for name in Remembered.__struct_fields__ if name != "versions"}
    return Remembered(**fields, versions=(await found.history())[::-1])


def remembered_keys(visitor: Visitor, arguments: Any) -> list[Span]:
    """Return the key that changes with what `remembered` shows."""
    rows = MemoryRows(visitor.store, arguments.owner, None)
    rows.use_hashed_prefix()
    return [span_of(rows.key_of(arguments.id))]
