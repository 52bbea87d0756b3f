"""Exports and imports agents: a line for each agent, and one for each transition. `lines` has the format."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from typing import Annotated

import msgspec
from typing_extensions import override

from raftstate.admin.export.checks import require_length, require_new, require_size
from raftstate.admin.export.lines import Count, Found, Line, Name, ObjectLine, Part, Wanted
from raftstate.admin.export.staging import BATCH_BYTES, LONG_AGO_MS, apply, concurrent_change_error
from raftstate.admin.export.times import Moment, Seconds, at_ms, deadline_of, keep_fields, ms_of
from raftstate.admin.export.values import NULL, Data, data_of, same_fields
from raftstate.errors import InvalidArgumentError
from raftstate.models.agent.data import DATA_BYTES_MAX
from raftstate.models.agent.rows import AgentRecord, AgentRows, Noted, noted_in
from raftstate.models.agent.rules import NAME_CHARACTERS_MAX, TEXT_CHARACTERS_MAX, table_of
from raftstate.models.base.change import batches_with_last
from raftstate.models.base.log.log import APPEND_MAX, ENTRY_BYTES_MAX, Seen
from raftstate.models.base.store import Store

_PAGE = 100
# The fields that are copied unchanged between a line and its stored record.
_TRANSITION_FIELDS = "event", "source", "target", "id", "by", "why", "error", "other", "context", "previous"
_AGENT_FIELDS = (
    *("owner", "state", "context", "event", "position"),
    *("refused", "invalid", "timeouts", "starts", "wakes"),
)


class TransitionLine(Part, frozen=True, kw_only=True, tag="transition"):
    """An entry of an agent's history. `previous`: the position to which `back` leads from here."""

    position: Count
    at: Moment
    event: str
    source: str | None = None
    target: str | None = None
    sent: Data = NULL
    data: Data = NULL
    id: Name | None = None
    by: str | None = None
    why: str | None = None
    error: str | None = None
    other: str | None = None
    context: str | None = None
    seconds: Annotated[float, msgspec.Meta(ge=-1e11, le=1e11)] = 0.0
    previous: Count = 0

    @property
    def taken_id(self) -> str | None:
        """The id that it uses up. A refused event uses up none."""
        return self.id if self.error is None else None

    def encoded(self) -> bytes:
        """Return the entry as the history stores it."""
        noted = Noted(
            at_ms=ms_of(self.at),
            sent=self.sent.raw,
            data=self.data.raw,
            spent_ms=round(1_000 * self.seconds),
            **same_fields(self, *_TRANSITION_FIELDS),
        )
        return msgspec.msgpack.encode(noted)


class AgentLine(ObjectLine, frozen=True, kw_only=True, tag="agent"):
    """An agent. `event` is the last one that it accepted, and `position` its number in the history."""

    PARTS = (TransitionLine,)

    name: Name
    owner: Name | None = None
    state: Name | None = None
    data: Data = NULL
    states: dict[Name, dict[Name, Name]] = msgspec.field(default_factory=dict)
    json_schema: str = ""
    timeouts: dict[Name, tuple[Annotated[int, msgspec.Meta(ge=0, le=10**14)], Name]] = msgspec.field(
        default_factory=dict
    )
    starts: dict[Name, Name] = msgspec.field(default_factory=dict)
    wakes: dict[Name, tuple[str, str, str]] = msgspec.field(default_factory=dict)
    context: str | None = None
    event: str = ""
    position: Count = 0
    created_at: Moment | None = None
    changed_at: Moment | None = None
    counts: tuple[tuple[str, str, str, Count], ...] = ()
    spent_ms: dict[str, int] = msgspec.field(default_factory=dict)
    refused: Count = 0
    invalid: Count = 0
    keep: Seconds | None = None
    expires_at: Moment | None = None

    @classmethod
    @override
    async def export(cls, store: Store, wanted: Wanted) -> AsyncIterator[Line]:
        rows = AgentRows(store)
        async for record in rows.living(wanted.owner, None, None, None):
            if wanted.name not in (None, record.id):
                continue
            yield cls(
                name=record.id,
                data=data_of(record.data),
                states=record.table,
                json_schema=record.schema.decode(),
                created_at=at_ms(record.created_ms),
                changed_at=at_ms(record.changed_ms),
                counts=tuple((*transition, count) for transition, count in record.counts.items()),
                spent_ms=record.spent_ms,
                **same_fields(record, *_AGENT_FIELDS),
                **keep_fields(record.keep_ms, record.until_ms),
            )
            log = rows.log(record.id)
            position = 0
            while page := await log.page(after=position, limit=_PAGE):
                for entry in page:
                    noted = noted_in(entry)
                    position = entry.position
                    yield TransitionLine(
                        of=record.id,
                        position=position,
                        at=at_ms(noted.at_ms),
                        sent=data_of(noted.sent),
                        data=data_of(noted.data),
                        seconds=noted.spent_ms / 1_000,
                        **same_fields(noted, *_TRANSITION_FIELDS),
                    )

    @override
    def check(self, parts: Iterable[TransitionLine], store: Store) -> None:
        targets = {target for events in self.states.values() for target in events.values()}
        unknown = sorted({self.state or "", *targets} - {*self.states})
        if self.states and unknown:
            raise InvalidArgumentError(
                f'its "states" lack {unknown[0]!r:.80}; they are {[*self.states]!r:.200}'
            )
        try:
            msgspec.json.decode(self.json_schema or "{}", type=dict)
        except (msgspec.DecodeError, ValueError) as error:
            raise InvalidArgumentError(f'its "json_schema" is not a JSON object: {error}') from None
        require_size(len(self.data.raw), DATA_BYTES_MAX, "its data")
        if self.states:
            table_of(self.states)
        require_size(len(msgspec.msgpack.encode(self._record())), ENTRY_BYTES_MAX, "this agent")
        ids: set[object] = set()
        for number, each in enumerate(parts, 1):
            if each.position != number or each.previous >= number:
                raise InvalidArgumentError(
                    f'this is transition {number}, but its "position" is {each.position} and its "previous"'
                    f" {each.previous}. A history can't have gaps"
                )
            require_new(ids, each.taken_id or object(), f"the event id {each.id!r:.80}")
            require_length(each.event, NAME_CHARACTERS_MAX, '"event"')
            for field, text in same_fields(each, "id", "by", "why").items():
                require_length(text, TEXT_CHARACTERS_MAX, f'"{field}"')
            require_size(len(each.sent.raw), DATA_BYTES_MAX, '"sent"')
            require_size(len(each.data.raw), DATA_BYTES_MAX, "its data")
            require_size(len(each.encoded()), ENTRY_BYTES_MAX, "this transition")
        if self.position > len(ids):
            raise InvalidArgumentError(
                f'its "position" is {self.position}, but it has {len(ids)} transitions'
            )

    @override
    async def find(self, store: Store) -> Found | None:
        record = await AgentRows(store).get(self.name)
        return None if record is None else Found(record.owner)

    @override
    async def write(self, parts: Iterable[TransitionLine], store: Store, *, replaces: bool) -> bool:
        rows = AgentRows(store)
        old = await rows.stored(self.name)
        if old is not None and not ((replaces or old.is_expired(store)) and await rows.remove(old, None)):
            raise concurrent_change_error()
        agent_store = rows.owned(self.name, self.owner)
        log = rows.log(self.name)
        old = None
        items = ((each.taken_id, each.encoded()) for each in parts)
        for batch, is_last in batches_with_last(items, APPEND_MAX, BATCH_BYTES, lambda item: len(item[1])):
            new = self._record() if is_last else AgentRecord(self.name, LONG_AGO_MS, owner=self.owner)
            append = await log.prepare_append(batch, fresh=Seen(None, 0), are_new=True)
            revision = await apply(agent_store, rows.change(old, new) + append.change)
            log.appended(append, revision)
            old = msgspec.structs.replace(new, revision=revision)
        return True

    def _record(self) -> AgentRecord:
        keep_ms, until_ms = deadline_of(self)
        return AgentRecord(
            self.name,
            until_ms,
            table=self.states,
            schema=self.json_schema.encode(),
            keep_ms=keep_ms,
            data=self.data.raw,
            created_ms=ms_of(self.created_at),
            changed_ms=ms_of(self.changed_at),
            counts={(source, event, target): count for source, event, target, count in self.counts},
            spent_ms=self.spent_ms,
            **same_fields(self, *_AGENT_FIELDS),
        )
