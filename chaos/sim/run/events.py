"""The clients' operations in the form that the checkers need: on a few keys, each with its outcome."""

from __future__ import annotations

from collections.abc import Iterable
from operator import attrgetter
from typing import NamedTuple

from chaos.history import Operation
from raftstate.server.machine.types import BatchResult, Refused
from raftstate.server.node.peers.messages import Outcome, Rejected

KEYS = [b"k%d" % number for number in range(6)]
BURST_PROCESS = 900
"""Writes of a burst have no process of their own."""
_OWN_FROM = 10_000
"""In a history, a process does one thing at a time. Numbers from here on stand for concurrent operations,
such as the writes of a burst or of several keys.
"""

SHORT = 20
"""Longer keys are shortened in the timeline."""


class Event(NamedTuple):
    """One operation of a client, from its invocation to its end."""

    process: int
    f: str
    """read, write or cas."""
    key: bytes
    value: bytes | tuple[bytes | None, bytes] | None
    invoke_ns: int
    end_ns: int | None
    """None: its outcome stayed unknown."""
    outcome: str
    """ok; fail: a cas with a false compare; never: definitely refused; info: unknown."""


def short(key: bytes) -> str:
    """Return a key for the trace."""
    return key.decode() if 0 < len(key) <= SHORT and key.isalnum() else f"{key[:SHORT]!r} ({len(key)} bytes)"


def operations(events: Iterable[Event]) -> list[Operation]:
    """Return the clients' operations as a history. Definitely refused ones did not happen, and are left
    out.
    """
    happened = sorted((event for event in events if event.outcome != "never"), key=attrgetter("invoke_ns"))
    free_ns: dict[int, int] = {}
    processes = []
    for number, event in enumerate(happened):
        is_alone = event.process != BURST_PROCESS and event.invoke_ns >= free_ns.get(event.process, 0)
        processes.append(event.process if is_alone else _OWN_FROM + number)
        if is_alone:
            free_ns[event.process] = event.invoke_ns if event.end_ns is None else event.end_ns
    return [
        Operation(
            process=process,
            f=event.f,  # type: ignore[arg-type]
            key=event.key.decode(),
            value=_value(event.value),
            invoke_ns=event.invoke_ns,
            end_ns=event.end_ns,
            outcome=event.outcome,  # type: ignore[arg-type]
        )
        for process, event in zip(processes, happened, strict=True)
    ]


def _value(value: bytes | tuple[bytes | None, bytes] | None) -> object:
    """Return a value as a history holds it."""
    if isinstance(value, tuple):
        return [_value(item) for item in value]
    return None if value is None else value.decode()


def how_it_ended(outcome: Outcome) -> str:
    """Return how a write without a session ended."""
    if isinstance(outcome, Rejected):
        return "never" if outcome.applied_never else "info"
    result = outcome.result
    refused = isinstance(result, Refused) or (
        isinstance(result, BatchResult) and any(answer.fault for answer in result.answers)
    )
    return "never" if refused else "ok"
