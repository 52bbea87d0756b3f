"""Checks an agent's timeouts, and the jobs that its events start or wake."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from typing import Any, NamedTuple

from msgspec.structs import replace

from raftstate.errors import InvalidArgumentError
from raftstate.models.agent.rows import AgentRecord, Table
from raftstate.models.base.arguments import plain_name
from raftstate.models.queue.stored.adding import check_long_name, queue_name, seconds
from raftstate.models.queue.stored.wait_keys import check_name

_EXAMPLES = {
    "timeouts": '{"asks a human": (timedelta(days=3), "no answer")}',
    "starts": '{"no answer": "reminders"}',
    "wakes": '{"approved": ("orders", "order-7", "approval")}',
}


class Extras(NamedTuple):
    """The `timeouts`, `starts` and `wakes` of `AsyncClient.agent`. None keeps the stored value."""

    timeouts: Mapping[str, tuple[float | timedelta, str]] | None = None
    starts: Mapping[str, str] | None = None
    wakes: Mapping[str, tuple[str, str, str]] | None = None

    def fields(self, table: Table | None) -> dict[str, Any]:
        """Check the arguments that were given, and return them as fields of an `AgentRecord`.

        `str.__str__` turns a str subclass into a plain str, which a record can hold.

        Raises InvalidArgumentError.
        """
        checks = {"timeouts": _check_timeout, "starts": _check_start, "wakes": _check_wake}
        fields = {}
        for field, given in self._asdict().items():
            if given is None:
                continue
            if table is None:
                raise InvalidArgumentError(f"{field}= needs states=, too", field=field)
            if not isinstance(given, Mapping):
                raise _malformed(field, given)
            checked = {key: checks[field](table, key, value) for key, value in given.items()}
            fields[field] = {str.__str__(key): value for key, value in checked.items()}
        return fields


NO_EXTRAS = Extras()


def without_stale_timeouts(record: AgentRecord) -> AgentRecord:
    """Return a record without the timeouts that its table does not allow: another program may have stored
    them.
    """
    timeouts = record.timeouts.items()
    kept = {state: (ms, event) for state, (ms, event) in timeouts if event in record.table.get(state, ())}
    return record if len(kept) == len(record.timeouts) else replace(record, timeouts=kept)


def _check_timeout(table: Table, state: str, given: object) -> tuple[int, str]:
    if not isinstance(given, tuple | list) or len(given) != 2 or not isinstance(given[1], str):
        raise _malformed("timeouts", given)
    time, event = given
    if event not in table.get(state, ()):
        raise InvalidArgumentError(
            f"the timeout of state {state!r:.80} sends {event!r:.80}, but the table has no such event there",
            field="timeouts",
        )
    time_ms = round(seconds(time, "timeouts") * 1_000)
    if time_ms < 1:
        raise InvalidArgumentError(f"a timeout must be at least 1 ms, got {time!r}", field="timeouts")
    return time_ms, str.__str__(event)


def _check_start(table: Table, event: str, queue: object) -> str:
    _check_event(table, event, "starts")
    return queue_name(queue)


def _check_wake(table: Table, event: str, given: object) -> tuple[str, str, str]:
    _check_event(table, event, "wakes")
    if not isinstance(given, tuple | list) or len(given) != 3:
        raise _malformed("wakes", given)
    queue, id, topic = given
    check_long_name(id, "id")
    check_name(topic, "message", "topic")
    return queue_name(queue), plain_name(id), plain_name(topic)


def _check_event(table: Table, event: str, field: str) -> None:
    if not any(event in events for events in table.values()):
        raise InvalidArgumentError(f"{field} names the event {event!r:.80}, which no state has", field=field)


def _malformed(field: str, given: object) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"{field} must be a dict like {_EXAMPLES[field]}; got {given!r:.80}", field=field
    )
