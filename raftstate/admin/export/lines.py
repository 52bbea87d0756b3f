"""The lines of an export, and what each model must provide.

A *thing*, such as a conversation, takes one line. Its *parts*, such as messages, follow on lines of their
own, so no line grows with the thing's history. This is a file format: fields are added with a default, and
never renamed.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Iterable
from datetime import datetime
from typing import Annotated, Any, ClassVar, NamedTuple, Self, TypeVar

import msgspec

from raftstate.admin.export.values import Data, to_json
from raftstate.errors import InvalidArgumentError
from raftstate.models.base import records
from raftstate.models.base.filters import microseconds, moment_of
from raftstate.models.base.store import Store
from raftstate.models.codec import codec

T = TypeVar("T")

FORMAT = 1
SECONDS_MAX = 1e11
Moment = Annotated[datetime, msgspec.Meta(tz=True)]
Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
Seconds = Annotated[float, msgspec.Meta(gt=0, le=SECONDS_MAX)]
Name = Annotated[str, msgspec.Meta(min_length=1)]


class Fields(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """An object within a line. A mistyped field is an error, so that no edit is silently lost."""


class Line(Fields, frozen=True, kw_only=True, tag_field="type"):
    """A line of any type."""

    @classmethod
    def kind(cls) -> str:
        """Return the value of the field "type"."""
        return str(cls.__struct_config__.tag)

    @property
    def has_expired(self) -> bool:
        """Whether the line has a field `expires_at`, and that time has passed."""
        expires_at = getattr(self, "expires_at", None)
        return expires_at is not None and ms_of(expires_at) <= records.now_ms()

    def renewed(self) -> Self:
        """Return an expired line with its `keep` beginning now."""
        return msgspec.structs.replace(self, expires_at=None) if getattr(self, "keep", None) else self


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
    """A part of the thing above it. `of` names that thing, so that no part can end up with another one."""

    of: str


class Wanted(NamedTuple):
    """Which things to export. None: any. `ended`: only jobs that have ended, from `since` on."""

    owner: str | None = None
    name: str | None = None
    job: str | None = None
    ended: bool = False
    since: datetime | None = None


class Found(NamedTuple):
    """A thing that the store has."""

    owner: str | None


class Thing(Line, frozen=True, kw_only=True):
    """The line of a thing. Subclasses have the fields `name` and `owner`, and implement the methods."""

    PARTS: ClassVar[tuple[type[Part], ...]] = ()
    MERGES: ClassVar[bool] = False
    """Whether an import adds parts to a thing that exists."""

    @property
    def identity(self) -> tuple[str, ...]:
        """What tells it from other things of its type. Parts name the last element."""
        return (self.name,)  # type: ignore[attr-defined]

    @property
    def whose(self) -> str | None:
        """Its owner."""
        return getattr(self, "owner", None)

    @property
    def lane(self) -> object:
        """Things with the same lane are imported in the order of the file."""
        return self.kind(), self.identity

    @property
    def label(self) -> str:
        """Its name in messages."""
        return f"{self.kind()} {' '.join(f'{each!r:.80}' for each in self.identity)}"

    @classmethod
    def export(cls, store: Store, wanted: Wanted) -> AsyncIterator[Line]:
        """Yield the lines of all wanted things, each followed by those of its parts."""
        raise NotImplementedError

    def check(self, parts: Iterable[Any], store: Store) -> None:
        """Raise InvalidArgumentError if the thing can't be stored. This sends nothing."""
        raise NotImplementedError

    async def find(self, store: Store) -> Found | None:
        """Return the thing of this name in the store; None: there is none, or it has expired."""
        raise NotImplementedError

    async def write(self, parts: Iterable[Any], store: Store, *, replaces: bool) -> bool:
        """Store the thing, and return whether anything was written.

        Raises ConflictError if another program got in between. It is then safe to call this again.
        """
        raise NotImplementedError


def text_of(line: Line) -> str:
    """Return a line as JSON."""
    fields = msgspec.to_builtins(line, enc_hook=_json_of)
    return json.dumps(fields, ensure_ascii=False, allow_nan=False)


def _json_of(data: Data) -> Any:
    return to_json(codec.decode(data.raw))


def ms_of(moment: datetime | None) -> int:
    """Return a moment in ms since 1970; None: now."""
    return records.now_ms() if moment is None else microseconds(moment) // 1_000


def at_ms(time_ms: int) -> datetime:
    """Return a time in ms since 1970 as a moment."""
    return moment_of(1_000 * time_ms)


def keep_fields(keep_ms: int, until_ms: int) -> dict[str, Any]:
    """Return the fields `keep` and `expires_at` of a line. 0: none."""
    keep = min(keep_ms / 1_000, SECONDS_MAX)  # an edited `expires_at` can lie further ahead
    return {"keep": keep or None, "expires_at": at_ms(until_ms) if until_ms else None}


def deadline_of(line: Any) -> tuple[int, int]:
    """Return what was given to `keep_fields`. If the line has only one of the two, the `keep` begins now."""
    now_ms, keep_ms = records.now_ms(), round(1_000 * (line.keep or 0))
    if line.expires_at is None:
        return keep_ms, keep_ms and now_ms + keep_ms
    until_ms = max(ms_of(line.expires_at), 1)
    return keep_ms or max(until_ms - now_ms, 1), until_ms


def same_fields(source: object, *names: str) -> dict[str, Any]:
    """Return the fields that a line and a record have in common."""
    return {name: getattr(source, name) for name in names}


def require_new(seen: set[T], value: T, what: str) -> None:
    """Add a value to a set. Raises InvalidArgumentError if it is there already."""
    if value in seen:
        raise InvalidArgumentError(f"{what} occurs twice; change or remove one")
    seen.add(value)


def require_size(size_bytes: int, limit_bytes: int, what: str) -> None:
    """Raise InvalidArgumentError if something is too large."""
    if size_bytes > limit_bytes:
        raise InvalidArgumentError(f"{what} takes {size_bytes:,} bytes; the limit is {limit_bytes:,}")


def require_length(text: str | None, limit: int, what: str) -> None:
    """Raise InvalidArgumentError if a text has too many characters."""
    if text is not None and len(text) > limit:
        raise InvalidArgumentError(f"{what} has {len(text):,} characters; the limit is {limit:,}")


async def named(wanted: Wanted, names: AsyncIterator[str]) -> AsyncIterator[str]:
    """Yield the wanted name, or else all names."""
    if wanted.name is not None:
        yield wanted.name
        return
    async for name in names:
        yield name
