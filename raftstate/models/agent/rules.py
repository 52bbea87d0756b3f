"""An agent's declared rules, and how an event changes its record. Nothing here talks to a store.

The *table* maps each state to the events that it allows, and each event to the next state. The *schema* is
the JSON Schema of the agent's data.

A program follows the table and the schema that it declares, and its writes store them for programs that
declare none. Nothing shows which of two tables is newer, so the last write wins.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from raftstate._util.address import hide_secrets
from raftstate.errors import ConflictError, FailedPreconditionError, InvalidArgumentError, RaftstateError
from raftstate.models.agent.data import check_and_encode, encode_data, is_class, merge_data, schema_of
from raftstate.models.agent.extras import Extras, without_stale_timeouts
from raftstate.models.agent.rows import NO_DATA, AgentRecord, Noted, Table
from raftstate.models.base import records
from raftstate.models.base.arguments import (
    check_bytes,
    check_length,
    name_component,
    owner_component,
    plain_name,
    plain_owner,
)
from raftstate.models.base.ownership import check_owner
from raftstate.models.base.store import Store
from raftstate.models.base.ttl import FOR_EVER, Keep, keep_ms_of
from raftstate.models.codec import codec
from raftstate.models.codec.codec import encode_row

States = Mapping[str, Mapping[str, str]]

HAND_OVER = "hand over"
TAKE_OVER = "take over"
BACK = "back"
NAME_CHARACTERS_MAX = 200
TEXT_CHARACTERS_MAX = 2_000
TABLE_BYTES_MAX = 32_000
"""The limit of an encoded table. It is low because each event writes the table again."""


class Sending(NamedTuple):
    """An event that is being sent. `noted`: its entry for the history so far. `given`: its original data."""

    noted: Noted
    given: object = None


class Outcome(NamedTuple):
    """The agent after an event, and the entry for its history. `refusal`: raised after the commit."""

    record: AgentRecord
    noted: Noted
    refusal: RaftstateError | None = None


def check_text(text: str, field: str, characters_max: int = NAME_CHARACTERS_MAX) -> None:
    """Raise InvalidArgumentError unless this is a str that is neither empty nor too long."""
    name_component(text, "agent", field=field)
    check_length(field, text, characters_max, field, "Cut it")


def table_of(states: States) -> Table:
    """Return a copy of the argument `states`. Raises InvalidArgumentError."""
    if not (isinstance(states, Mapping) and states and all(isinstance(e, Mapping) for e in states.values())):
        raise InvalidArgumentError(
            'states must be a dict with the events of each state, as {"idle": {"start": "busy"}, "busy": {}};'
            f" got {states!r:.80}",
            field="states",
        )
    for state, events in states.items():
        check_text(state, "state")
        for event, target in events.items():
            check_text(event, "event")
            if not isinstance(target, str) or target not in states:
                raise InvalidArgumentError(
                    f"{event!r} leads from {state!r} to {target!r:.80}, which is not among the states. Add"
                    f" it; a last state has no events, as in {target!r:.80}: {{}}",
                    field="states",
                )
    table = {
        plain_name(state): {plain_name(event): plain_name(target) for event, target in events.items()}
        for state, events in states.items()
    }
    advice = "Keep details in the agent's data"
    check_bytes("the table takes", encode_row(table), TABLE_BYTES_MAX, "states", advice)
    return table


def first_state(table: Table, event: str = "") -> str:
    """Return the state in which an agent begins. `event`: what it got before it had a table."""
    first = next(iter(table))
    return table[first].get(event, first)


class Rules:
    """The rules that a program gives an agent; see `AsyncClient.agent`. Raises InvalidArgumentError."""

    def __init__(
        self,
        store: Store,
        name: str,
        states: States | None,
        kind: Any,
        owner: str | None,
        keep: Keep,
        extras: Extras,
    ) -> None:
        self.table = None if states is None else table_of(states)
        self._extras = extras.fields(self.table)
        self.kind = kind
        self.keep_ms = keep_ms_of(keep)
        self._store = store
        self._name = name
        self._what = f"agent {name!r}"
        self._schema = schema_of(kind)
        self.owner = plain_owner(owner)
        if owner is not None:
            owner_component(owner, "agent")

    def sending(
        self, event: str, data: object, id: str | None, by: str | None, why: str | None, **others: Any
    ) -> Sending:
        """Check an event's arguments, and encode its data. Raises InvalidArgumentError."""
        check_text(event, "event")
        for field, text in (("id", id), ("by", by), ("why", why)):
            if text is not None:
                check_text(text, field, TEXT_CHARACTERS_MAX)
        sent = encode_data(data, has_class=is_class(self.kind))
        noted = Noted(plain_name(event), sent=sent, id=id, by=by, why=why, **others)
        return Sending(noted, data)

    def check_owner(self, record: AgentRecord) -> None:
        """Raise InvalidArgumentError if the agent belongs to somebody else."""
        if record.table or record.owner is not None:
            check_owner(self._what, record.owner, self.owner)

    def declared(self, old: AgentRecord | None, now_ms: int) -> AgentRecord:
        """Return the record with what this program declares.

        Raises FailedPreconditionError if this program's table lacks the agent's state.
        """
        record = old or AgentRecord(self._name, created_ms=now_ms, changed_ms=now_ms)
        table = self.table or record.table
        schema = self._schema or record.schema
        state = record.state or (first_state(table, record.event) if table else None)
        if state is not None and state not in table:
            raise FailedPreconditionError(
                f"{self._what} is in state {state!r}, which this program's table lacks. Keep that state in"
                " the table, with an event that leads out of it"
            )
        owner = record.owner if self.owner is None else self.owner
        record = replace(record, table=table, schema=schema, state=state, owner=owner, **self._extras)
        record = without_stale_timeouts(record)
        return record if old is not None else self.with_deadline(record)

    def with_deadline(self, record: AgentRecord) -> AgentRecord:
        """Return the record with a deadline that counts from now."""
        keep_ms = record.keep_ms if self.keep_ms is None else self.keep_ms
        until_ms = 0 if keep_ms == FOR_EVER else records.later_ms(self._store) + keep_ms
        return replace(record, keep_ms=keep_ms, until_ms=until_ms)

    def target(self, record: AgentRecord, event: str, *, is_optional: bool = False) -> str | None:
        """Return the state to which an event leads. Raises ConflictError if the state does not allow it.

        `is_optional`: if the table does not mention the event at all, accept it, and stay in the same state.
        """
        if record.state is None or (is_optional and not any(event in e for e in record.table.values())):
            return record.state
        events = record.table[record.state]
        if event in events:
            return events[event]
        allowed = f"only {', '.join(map(repr, events))}" if events else "no event"
        raise ConflictError(f"{self._what} refuses {event!r}: its state {record.state!r} allows {allowed}")

    def data_after(self, record: AgentRecord, sending: Sending) -> bytes:
        """Return the agent's data after an event. Raises InvalidArgumentError if it does not fit the type."""
        if sending.noted.sent == NO_DATA:
            return record.data
        old = codec.decode_noted(record.data)
        sent = codec.decode_noted(sending.noted.sent)
        return check_and_encode(merge_data(old, sent, sending.given, self.kind), self.kind, record.schema)

    def accepted(
        self, record: AgentRecord, noted: Noted, target: str | None, data: bytes, position: int, now_ms: int
    ) -> Outcome:
        """Return the outcome of an event that the agent takes, at this position of its history."""
        noted = replace(noted, target=target, data=data, previous=record.position)
        noted = _with_times(record, noted, now_ms)
        counts = dict(record.counts)
        spent = dict(record.spent_ms)
        if record.state is not None and target is not None:
            transition = record.state, noted.event, target
            counts[transition] = counts.get(transition, 0) + 1
            spent[record.state] = spent.get(record.state, 0) + noted.spent_ms
        record = replace(record, state=target, data=data, event=noted.event, position=position)
        record = replace(record, changed_ms=now_ms, counts=counts, spent_ms=spent)
        return Outcome(self.with_deadline(record), noted)


def refused(record: AgentRecord, noted: Noted, error: RaftstateError, now_ms: int) -> Outcome:
    """Return the outcome of a refused event. It is counted, but does not reset the agent's idle time."""
    noted = replace(noted, target=record.state, error=hide_secrets(str(error))[:TEXT_CHARACTERS_MAX])
    noted = _with_times(record, noted, now_ms)
    if isinstance(error, InvalidArgumentError):
        return Outcome(replace(record, invalid=record.invalid + 1), noted, error)
    return Outcome(replace(record, refused=record.refused + 1), noted, error)


def _with_times(record: AgentRecord, noted: Noted, now_ms: int) -> Noted:
    # Another sender's clock may be ahead of ours.
    return replace(noted, at_ms=now_ms, source=record.state, spent_ms=max(0, now_ms - record.changed_ms))
