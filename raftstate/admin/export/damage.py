"""Finds the damaged objects of a store, and hides them from an export.

An object is damaged if one of its rows can't be read, or is missing. The rows of lists don't count, because
they can be rebuilt.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NoReturn

from msgspec.structs import replace
from typing_extensions import override

from raftstate.errors import DataLossError
from raftstate.models.base.middleware import MiddlewareStore
from raftstate.models.base.scan import scan
from raftstate.models.base.store import Row
from raftstate.models.base.tuples import format_key, unpack
from raftstate.models.objects.model import ObjectId
from raftstate.models.objects.registry import Objects
from raftstate.protocol.limits import ALL_KEYS
from raftstate.protocol.types import RangeResult


async def refuse_writes(*_: object) -> NoReturn:
    """Raise. This is the middleware of the stores that an export reads."""
    raise AssertionError("an export only reads")


class WithoutDamage(MiddlewareStore):
    """A snapshot of a store, without its damaged objects. Call `find_damage` first."""

    def __init__(self, snapshot: MiddlewareStore) -> None:
        super().__init__(snapshot, refuse_writes)
        self._objects = Objects(self)
        self._hidden: set[ObjectId] = set()
        self._hidden_keys: set[bytes] = set()

    async def find_damage(self) -> list[str]:
        """Read the whole store, and return the names of the objects and keys that are hidden from now on.

        Raises DataLossError if a key can't be read. Then it is unknown which object the row belongs to.
        """
        objects = self._objects
        async for _ in scan(self, b"\x00", ALL_KEYS):
            pass  # `range` notes the damaged rows
        # Rows without a root are no sign of damage: an unfinished delete leaves them, too.
        broken = [
            each for each in await objects.broken() if await objects.models[each.kind].exists(each.path)
        ]
        self._hidden = {*broken, *filter(None, map(objects.object_of, self._hidden_keys))}
        keys = (f"key {format_key(key)}" for key in self._hidden_keys if objects.stands_alone(key))
        return sorted([*map(str, self._hidden), *keys])

    def _is_hidden(self, key: bytes) -> bool:
        return key in self._hidden_keys or (
            bool(self._hidden) and self._objects.object_of(key) in self._hidden
        )

    @override
    async def get(self, key: bytes, /, **named: Any) -> Row | None:
        return None if self._is_hidden(key) else await self.inner.get(key, **named)

    @override
    async def get_many(self, keys: Sequence[bytes], /, **named: Any) -> list[Row | None]:
        shown = [key for key in keys if not self._is_hidden(key)]
        rows = dict(zip(shown, await self.inner.get_many(shown, **named), strict=True))
        return [rows.get(key) for key in keys]

    @override
    async def range(self, start: bytes, end: bytes, /, **named: Any) -> RangeResult:
        while True:
            try:
                page = await self.inner.range(start, end, **named)
            except DataLossError:
                page = await self.inner.range(start, end, **named | {"keys_only": True})
                page = replace(page, kvs=tuple([await self._with_value(row) for row in page.kvs]))
            rows = tuple(row for row in page.kvs if not self._is_hidden(row.key))
            if rows or not page.more:
                return replace(page, kvs=rows)
            start = page.kvs[-1].key + b"\x00"

    async def _with_value(self, row: Row) -> Any:
        try:
            return await self.inner.get(row.key)
        except DataLossError:
            obj = self._objects.object_of(row.key)
            # If a row of a list has no value, its reader turns to the object itself.
            if obj is None or not self._objects.models[obj.kind].is_list_row(unpack(row.key)):
                self._hidden_keys.add(row.key)
            return row
