"""Notices a new call that would repeat the work of a finished one.

Names such as f"pay {number}" depend on an order. If a replay sees another one, "pay 0" returns its stored
result for another invoice, and the invoice that it has paid comes again as "pay 1".

So a job whose tasks make calls concurrently stores a *fingerprint* with each step and child: a hash of its
function and arguments. Changed arguments alone are fine. But a new call must not have the fingerprint of a
finished one whose name this run has used for other arguments.

A hash can't tell two clients of one class apart, or two closures. Such objects are *opaque*. The new call
counts as a repeat only if this run has given the very same ones to that name. In doubt, it is none.
"""

from __future__ import annotations

import weakref
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from hashlib import blake2b
from types import FunctionType, ModuleType

from raftstate.models.codec import codec
from raftstate.models.queue.run.claim import JobClaim
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.protocol.operations import Put

_ITEMS_MAX = 32
"""A longer list is opaque, to save time. A chat passes its history to each step."""

_Reference = Callable[[], object]
"""Returns an opaque object; None: it is gone."""


class Fingerprints:
    """The fingerprints of one run's calls."""

    def __init__(self, claim: JobClaim) -> None:
        self._claim = claim
        self._own: dict[str, bytes] = {}
        self._uncompared: list[str] = []
        self._displaced: Counter[bytes] = Counter()
        """How many finished calls have each fingerprint, less the replayed calls that have it now."""
        self._opaque: dict[str, list[_Reference]] = {}
        self._names: dict[bytes, list[str]] = defaultdict(list)
        """For each stored fingerprint, the names under which this run has another one."""

    def note_call(self, name: str, *given: object) -> None:
        """Take note of what a call is made with."""
        # The row is encrypted like the job's others. The job's prefix keeps jobs from being compared.
        digest = blake2b(self._claim.keys.of_run(), digest_size=12)
        opaque = self._opaque[name] = []
        for part in _parts_of(given):
            if isinstance(part, bytes):
                digest.update(part)
            else:
                opaque.append(part)
        self._own[name] = digest.digest()
        self._uncompared.append(name)

    def puts(self, name: str) -> tuple[Put, ...]:
        """Return the row that is stored with the result of a step, or with a child."""
        own = self._own.get(name)
        return () if own is None else (Put(self._key(name), codec.encode(own)),)

    def _key(self, name: str) -> bytes:
        return self._claim.keys.named(StepRow.FINGERPRINT, name)

    async def is_repeat(self, name: str) -> bool:
        """Return whether a new call would repeat a finished one."""
        if name not in self._own:
            return False
        while self._uncompared:
            other = self._uncompared.pop()
            if (row := await self._claim.stored(self._key(other))) is not None:
                stored = codec.decode_row(row.value, bytes, "a fingerprint")
                if stored != self._own[other]:
                    self._displaced[stored] += 1
                    self._displaced[self._own[other]] -= 1
                    self._names[stored].append(other)
        own = self._own[name]
        return self._displaced[own] > 0 and any(self._shares_opaque(name, each) for each in self._names[own])

    def _shares_opaque(self, name: str, other: str) -> bool:
        """Return whether each opaque object of a call is also one of another call."""
        known = [it for each in self._opaque[other] if (it := each()) is not None]
        return all(any(each() is it for it in known) for each in self._opaque[name])


def _parts_of(values: tuple[object, ...]) -> Iterator[bytes | _Reference]:
    for value in values:
        if isinstance(value, partial):
            yield from _parts_of((value.func, *value.args, *value.keywords, *value.keywords.values()))
        elif callable(value):
            yield from _parts_of_function(value)
        else:
            yield f"{type(value).__qualname__}\n".encode()
            is_long = isinstance(value, list) and len(value) > _ITEMS_MAX
            if not is_long and (encoded := _encoded(value)):
                yield encoded
            else:  # a collection may be large, and is mostly made for one call
                yield (lambda: None) if isinstance(value, list | tuple | dict | set) else _reference(value)


def _parts_of_function(function: object) -> Iterator[bytes | _Reference]:
    name = str(getattr(function, "__qualname__", type(function).__qualname__))
    yield ascii((getattr(function, "__module__", None), name)).encode()
    if isinstance(function, FunctionType) and function.__name__ == "<lambda>":  # they all have this name
        code = function.__code__
        constants = [each for each in code.co_consts if isinstance(each, str | int | float)]
        yield ascii((code.co_names, code.co_freevars, constants)).encode()
    if (owner := getattr(function, "__self__", None)) is not None:
        yield from () if isinstance(owner, ModuleType) else [_reference(owner)]
    elif "<" in name or not hasattr(function, "__qualname__"):  # a local function, a lambda or an instance
        yield _reference(function)


def _reference(value: object) -> _Reference:
    try:
        return weakref.ref(value)
    except TypeError:
        return lambda: value


def _encoded(value: object) -> bytes:
    try:
        return codec.encode(value, as_fields=True)
    except Exception:  # noqa: BLE001 - it is no data, such as a client
        return b""
