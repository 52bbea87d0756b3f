"""The lines of an export, and what each model must provide.

An object, such as a conversation, takes one line. Its parts, such as messages, follow on lines of their own,
so no line grows with the object's history. This is a file format: fields are added with a default, and never
renamed.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Iterable
from datetime import datetime
from typing import Annotated, Any, ClassVar, NamedTuple, Self

import msgspec

from raftstate.admin.export.times import Moment, at_ms, ms_of
from raftstate.admin.export.values import Data, to_json
from raftstate.models.base import records
from raftstate.models.base.store import Store
from raftstate.models.codec import codec
from raftstate.models.codec.note_bytes import detach

FORMAT = 1
Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
Name = Annotated[str, msgspec.Meta(min_length=1)]


class Fields(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """An object within a line. A mistyped field is an error, so that no edit is silently lost."""


class Line(Fields, frozen=True, kw_only=True, tag_field="type"):
    """A line of any type."""

    @classmethod
    def kind(cls) -> str:
        """Return the value of the field "type"."""
        return str(cls.__struct_config__.tag)

    def is_expired(self, store: Store) -> bool:
        """Return whether the line has a field `expires_at`, and that time has passed by both clocks."""
        expires_at = getattr(self, "expires_at", None)
        return expires_at is not None and ms_of(expires_at) <= records.earlier_ms(store)

    def with_deadline(self, store: Store, *, renews: bool) -> Self:
        """Return the line with both `keep` and `expires_at`, if it has one of them. The `keep` then begins
        now. `renews`: so does a `keep` that has ended.
        """
        keep = getattr(self, "keep", None)
        expires_at = getattr(self, "expires_at", None)
        if keep and (expires_at is None or (renews and self.is_expired(store))):
            until_ms = records.later_ms(store) + round(1_000 * keep)
            return msgspec.structs.replace(self, expires_at=at_ms(until_ms))
        if expires_at is not None and not keep and hasattr(self, "keep"):
            left_ms = max(ms_of(expires_at) - records.earlier_ms(store), 1)
            return msgspec.structs.replace(self, keep=left_ms / 1_000)
        return self


class Start(Line, frozen=True, kw_only=True, tag="export"):
    """The first line of an export. A file that was written by hand may lack it."""

    format: int
    at: Moment | None = None


class End(Line, frozen=True, kw_only=True, tag="end"):
    """The last line of an export. It shows that the file was not cut off."""


class LeftOut(Line, frozen=True, kw_only=True):
    """Names data that an export has passed over. It goes to the user, and not into the file."""

    what: str


class Part(Line, frozen=True, kw_only=True):
    """A part of the object above it. `of` names that object, so that no part can end up with another one."""

    of: str


class Wanted(NamedTuple):
    """Which objects to export. None: any. `ended`: only jobs that have ended, from `since` on."""

    owner: str | None = None
    name: str | None = None
    job: str | None = None
    ended: bool = False
    since: datetime | None = None


class Found(NamedTuple):
    """An object that the store has."""

    owner: str | None


class ObjectLine(Line, frozen=True, kw_only=True):
    """The line of an object. Subclasses have the fields `name` and `owner`, and implement the methods."""

    PARTS: ClassVar[tuple[type[Part], ...]] = ()
    MERGES: ClassVar[bool] = False
    """Whether an import adds parts to an object that exists."""

    @property
    def identity(self) -> tuple[str, ...]:
        """The names that identify it among the objects of its type. Parts name the last element."""
        return (self.name,)  # type: ignore[attr-defined]

    @property
    def owner_name(self) -> str | None:
        """Its owner."""
        return getattr(self, "owner", None)

    @property
    def lane(self) -> object:
        """Objects with the same lane are imported in the order of the file."""
        return self.kind(), self.identity

    @property
    def label(self) -> str:
        """Its name in messages."""
        return f"{self.kind()} {' '.join(f'{each!r:.80}' for each in self.identity)}"

    @classmethod
    def export(cls, store: Store, wanted: Wanted) -> AsyncIterator[Line]:
        """Yield the lines of all wanted objects, each followed by those of its parts."""
        raise NotImplementedError

    def check(self, parts: Iterable[Any], store: Store) -> None:
        """Raise InvalidArgumentError if the object can't be stored. This sends nothing."""
        raise NotImplementedError

    async def find(self, store: Store) -> Found | None:
        """Return the object of this name in the store; None: there is none, or it has expired."""
        raise NotImplementedError

    async def write(self, parts: Iterable[Any], store: Store, *, replaces: bool) -> bool:
        """Store the object, and return whether anything was written.

        Raises ConflictError if another program got in between. It is then safe to call this again.
        """
        raise NotImplementedError


def text_of(line: Line) -> str:
    """Return a line as JSON. The notes of its values stand beside them, in the field "notes"."""
    fields = msgspec.to_builtins(line, enc_hook=_json_of)
    for name in [*fields]:
        data = getattr(line, name, None)
        notes = detach(data.raw)[1] if isinstance(data, Data) else None
        if notes:
            fields.setdefault("notes", {})[name] = msgspec.to_builtins(notes)
    return json.dumps(fields, ensure_ascii=False, allow_nan=False)


def _json_of(data: Data) -> Any:
    return to_json(codec.decode(data.raw))


async def named(wanted: Wanted, names: AsyncIterator[str]) -> AsyncIterator[str]:
    """Yield the wanted name, or else all names."""
    if wanted.name is not None:
        yield wanted.name
        return
    async for name in names:
        yield name
