"""One memory as programs see it, `AsyncRemembered`, and the checks of its fields."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from raftstate.errors import InvalidArgumentError
from raftstate.models.base.arguments import name_component, plain_name
from raftstate.models.base.filters import moment_of
from raftstate.models.base.records import id_component
from raftstate.models.base.scan import scan
from raftstate.models.codec import codec
from raftstate.models.memory.calls import Caller, Embed
from raftstate.models.memory.rows import KIND, MemoryRecord, MemoryRows
from raftstate.models.memory.writes import check_size, unknown, write

FACT = "fact"
"""The kind of a memory that is given none."""


class Opened(NamedTuple):
    """An owner's memories as a program has opened them."""

    rows: MemoryRows
    embed: Embed | None
    caller: Caller

    async def vectors(self, texts: list[str]) -> list[bytes | None]:
        """Return the packed embedding of each text; without `embed`, None for each."""
        return [None] * len(texts) if self.embed is None else [*await self.caller.embed(self.embed, texts)]


class MemoryVersion(msgspec.Struct, frozen=True):
    """One version of a memory, written at the moment `at`. The fields are those of `AsyncRemembered`."""

    at: datetime
    text: str
    because: str | None
    result: str | None
    score: float | None
    metadata: dict[str, Any] = msgspec.field(default_factory=dict)

    def __hash__(self) -> int:
        return hash((self.at, self.text))


class MemoryFields:
    """The part of a memory that sends nothing. It shows the memory as this object last read or wrote it."""

    _record: MemoryRecord
    new: bool
    """Whether the call that returned it added it. False: the fact was known already."""
    relevance: float | None
    """How well it fits the search that returned it: a cosine similarity, a score above 0 by words, or a
    hybrid score of at most 1. `neighbors` adds to the last two.
    """

    @property
    def id(self) -> str:
        """Its name among the owner's memories. An update does not change it."""
        return self._record.id

    @property
    def text(self) -> str:
        """What is remembered."""
        return self._record.text

    @property
    def kind(self) -> str:
        """The kind that it was added with."""
        return self._record.kind

    @property
    def because(self) -> str | None:
        """The reason for a decision."""
        return self._record.because

    @property
    def result(self) -> str | None:
        """The result that `outcome` has noted; None: there is none yet."""
        return self._record.result

    @property
    def score(self) -> float | None:
        """How good the outcome was."""
        return self._record.score

    @property
    def metadata(self) -> dict[str, Any]:
        """A copy of its metadata."""
        return self._record.decoded_metadata()

    @property
    def times(self) -> int:
        """How often it was added."""
        return self._record.times

    @property
    def created_at(self) -> datetime:
        """When it was first added."""
        return moment_of(self._record.created_us)

    @property
    def updated_at(self) -> datetime:
        """When it was last added, updated, or given an outcome."""
        return moment_of(self._record.updated_us)

    @property
    def expires_at(self) -> datetime | None:
        """When it is forgotten unless it is used; None: never."""
        return moment_of(1_000 * self._record.until_ms) if self._record.until_ms else None

    def to_dict(self) -> dict[str, Any]:
        """Return its fields as JSON can hold them."""
        names = "id", "text", "kind", "because", "result", "score", "metadata", "times"
        more = "created_at", "updated_at", "expires_at", "relevance"
        fields: dict[str, Any] = msgspec.to_builtins({name: getattr(self, name) for name in names + more})
        return fields

    def __str__(self) -> str:
        """Return one line for a prompt: the text, with the reason and the outcome."""
        notes = [f"because {self.because}"] if self.because else []
        if self.result is not None:
            notes.append(
                f"outcome: {self.result}" + ("" if self.score is None else f", score {self.score:g}")
            )
        return " ".join((self.text + (f" ({'; '.join(notes)})" if notes else "")).split())

    def __repr__(self) -> str:
        return f"<{self.kind} {self.id}: {self.text!r:.80}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, MemoryFields) and other.id == self.id

    def __hash__(self) -> int:
        return hash(self.id)


class AsyncRemembered(MemoryFields):
    """One memory. The methods of `AsyncMemory` return these. Two are equal if they have the same id.

    `update`, `outcome` and `history` raise `NotFoundError` if the memory has been forgotten or has expired.
    """

    def __init__(
        self, opened: Opened, record: MemoryRecord, *, new: bool = False, relevance: float | None = None
    ) -> None:
        self._opened = opened
        self._record = record
        self.new = new
        self.relevance = relevance

    async def update(
        self, text: str, *, because: str | None = None, metadata: Mapping[str, Any] | None = None
    ) -> None:
        """Replace the text. The old one stays in `history`. Repeating an update has no effect.

        Args:
            text: the new text.
            because: a new reason; None: it stays.
            metadata: all new metadata; None: it stays.

        Raises:
            ConflictError: another memory states this fact already.
        """
        given = record_of(text, self.kind, because, metadata)
        [vector] = await self._opened.vectors([text])

        def revised(old: MemoryRecord) -> MemoryRecord:
            kept = old.metadata if metadata is None else given.metadata
            return replace(old, text=given.text, because=given.because or old.because, metadata=kept)

        await self._revise(revised, vector)

    async def outcome(self, result: str, *, score: float | None = None) -> None:
        """Note what came of a decision. An earlier outcome stays in `history`. Repeating this has no effect.

        Args:
            result: what happened, in words.
            score: how good that was, on a scale of your own.
        """
        check_text(result, "result")
        is_number = isinstance(score, int | float) and not isinstance(score, bool) and abs(score) < 1e300
        if score is not None and not is_number:
            raise InvalidArgumentError(f"score must be a finite number, got {score!r:.80}", field="score")
        number = None if score is None else float(score)
        await self._revise(lambda old: replace(old, result=plain_name(result), score=number), None)

    async def _revise(self, revised: Callable[[MemoryRecord], MemoryRecord], vector: bytes | None) -> None:
        rows, _, caller = self._opened
        self._record = await caller.step(write(rows, lambda draft: draft.revise(self.id, revised, vector)))

    async def history(self) -> list[MemoryVersion]:
        """Return all versions, the oldest first. The last one is the current one."""
        versions = await self._opened.caller.step(_read_versions(self._opened.rows, self.id))
        return [
            MemoryVersion(
                moment_of(version.version_us),
                version.text,
                version.because,
                version.result,
                version.score,
                version.decoded_metadata(),
            )
            for version in versions
        ]

    async def forget(self) -> bool:
        """Delete the memory with its history. Return whether it was still there."""
        rows, _, caller = self._opened
        return await caller.step(write(rows, lambda draft: draft.forget(self.id)))

    async def delete(self) -> bool:
        """The same as `forget`, under the name that all models have."""
        return await self.forget()


async def _read_versions(rows: MemoryRows, id: str) -> list[MemoryRecord]:
    record = await rows.get(id, timeout=rows.timeout)
    if record is not None:
        span = rows.span("past", id)[0], rows.key("past", id, record.version)
        past = [rows.decode(row.value, 0) async for row in scan(rows.store, *span, timeout=rows.timeout)]
        if len(past) == record.version - 1:  # or else it was forgotten just now
            return [*past, record]
    raise unknown(rows.owner, id)


def record_of(text: str, kind: str, because: str | None, metadata: Mapping[str, Any] | None) -> MemoryRecord:
    """Return a memory without an id and times. Raises InvalidArgumentError."""
    check_text(text, "text")
    id_component(kind, KIND, "kind")
    if len(kind) > 70:
        raise InvalidArgumentError(f"a kind has up to 70 characters, got {kind!r:.80}", field="kind")
    if because is not None:
        check_text(because, "because")
        because = plain_name(because)
    check_metadata(metadata)
    encoded = codec.encode(dict(metadata), "metadata") if metadata else b""
    record = MemoryRecord("", text=plain_name(text), kind=plain_name(kind), because=because, metadata=encoded)
    check_size(record)
    return record


def check_metadata(metadata: Mapping[str, Any] | None) -> None:
    """Raise InvalidArgumentError unless this is None, or a dict with texts as keys."""
    if metadata is not None and not (
        isinstance(metadata, Mapping) and all(isinstance(k, str) for k in metadata)
    ):
        raise InvalidArgumentError(
            f"metadata must be a dict whose keys are of type str, got {metadata!r:.80}", field="metadata"
        )


def check_text(text: str, field: str) -> None:
    """Raise InvalidArgumentError unless this is a text with more than spaces."""
    name_component(text.strip() if isinstance(text, str) else text, KIND, field=field)
