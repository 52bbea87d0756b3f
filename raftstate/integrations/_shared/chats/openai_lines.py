"""Sessions of the OpenAI Agents SDK in an export.

An import stores a large session in several rows. If a session has just the first of these, exactly as the
import writes them, then an import was interrupted, and the next one adds the rest.
"""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncIterator, Iterable
from typing import ClassVar

from typing_extensions import override

from raftstate.admin.export.checks import require_size
from raftstate.admin.export.lines import Found, Line, Part, Wanted
from raftstate.admin.export.staging import BATCH_BYTES, apply, sealed_for
from raftstate.admin.export.values import Data
from raftstate.integrations._shared.batches import ITEM_BYTES_MAX
from raftstate.integrations._shared.chats.lines import (
    ChatLine,
    element_of,
    from_field,
    name_of,
    owner_in,
    parse,
    to_field,
)
from raftstate.integrations._shared.chats.openai_rows import KIND, NAME_BYTES_MAX, clear, read_newest
from raftstate.models.base.change import Change, batches
from raftstate.models.base.ownership import Prefix, refusing_others
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Store
from raftstate.models.base.tuples import pack, prefix_range, unpack
from raftstate.protocol.compare import Compare, where
from raftstate.protocol.operations import Put


class OpenAIItemLine(Part, frozen=True, kw_only=True, tag="openai item"):
    """An item of a session."""

    item: Data

    def encoded(self) -> bytes:
        """Return the item as it is stored."""
        return json.dumps(from_field(self.item)).encode()


class OpenAISessionLine(ChatLine, frozen=True, kw_only=True, tag="openai session"):
    """A session. Its items follow, the oldest first."""

    PARTS: ClassVar = (OpenAIItemLine,)
    MERGES: ClassVar = True

    @property
    def prefix(self) -> Prefix:
        """The prefix of its keys."""
        return KIND, element_of(self.name, NAME_BYTES_MAX)

    @classmethod
    @override
    async def read_all(cls, store: Store, wanted: Wanted) -> AsyncIterator[Line]:
        start, end = prefix_range((KIND,) if wanted.name is None else cls(name=wanted.name).prefix)
        while start < end and (found := (await store.range(start, end, limit=1, skip_count=True)).kvs):
            prefix = unpack(found[0].key)[:2]
            _, start = prefix_range(prefix)
            line = cls(name=name_of(prefix[1]), owner=owner_in(found[0]))
            if wanted.owner not in (None, line.owner):
                continue
            yield line
            for row in reversed([row async for row in scan(store, *prefix_range(prefix))]):
                items = parse(row.value, line.label)
                for item in items if isinstance(items, list) else [items]:
                    yield OpenAIItemLine(of=line.name, item=to_field(item))

    @override
    def check(self, parts: Iterable[OpenAIItemLine], store: Store) -> None:
        for part in parts:
            require_size(len(part.encoded()), ITEM_BYTES_MAX, "the item")

    @override
    async def find(self, store: Store) -> Found | None:
        row = await read_newest(store, self.prefix)
        return None if row is None else Found(owner_in(row))

    @override
    async def write(self, parts: Iterable[OpenAIItemLine], store: Store, *, replaces: bool) -> bool:
        if replaces:
            await clear(refusing_others(store, self.owner, self.label), self.prefix)
        owner = await sealed_for(store, self.owner)
        is_written = False
        follows: tuple[Compare, ...] = ()
        items = (part.encoded() for part in parts)
        for number, batch in enumerate(batches(items, sys.maxsize, BATCH_BYTES, len), 1):
            put = Put(pack((*self.prefix, -number)), b"[" + b",".join(batch) + b"]", owner=owner)
            row = None if is_written or replaces else await store.get(put.key)
            if row is None:
                revision = await apply(store, Change((*follows, where(put.key).missing()), (put,)))
                is_written = True
            elif (row.value, owner_in(row)) == (put.value, owner):
                revision = row.mod_revision
            else:
                return False
            follows = (where(put.key).mod_revision == revision,)
        return is_written
