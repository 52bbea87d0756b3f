"""Notices a new call that would repeat the work of a finished one.

Names such as f"pay {number}" depend on the order of concurrent tasks. Say that the first run has paid invoice
A as "pay 0". If a replay reaches invoice B first, "pay 0" returns A's stored result for B. Then A comes again
as "pay 1", and is paid twice.

So a job whose tasks make calls concurrently stores a *fingerprint* with each step and child: a hash of its
function and arguments. Changed arguments alone are fine. But a new call must not have the fingerprint of a
finished one whose name this run has used for other arguments.

A hash can't tell two clients of one class apart, or two closures. Such objects are *opaque*. The new call
counts as a repeat only if this run has passed the very same opaque objects to both calls. In doubt, it is no
repeat.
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
        opaque: list[Callable[[], object]] = []
        self._opaque[name] = opaque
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
            await self._compare_with_stored(self._uncompared.pop())
        own = self._own[name]
        return self._displaced[own] > 0 and any(self._shares_opaque(name, each) for each in self._names[own])

    async def _compare_with_stored(self, name: str) -> None:
        """Take note if an earlier run has used this name for another function, or other arguments."""
        row = await self._claim.stored(self._key(name))
        if row is None:
            return
        stored = codec.decode_row(row.value, bytes, "a fingerprint")
        if stored != self._own[name]:
            self._displaced[stored] += 1
            self._displaced[self._own[name]] -= 1
            self._names[stored].append(name)

    def _shares_opaque(self, name: str, other: str) -> bool:
        """Return whether each opaque object of a call is also one of another call."""
        objects = [reference() for reference in self._opaque[other]]
        alive = [each for each in objects if each is not None]
        return all(any(reference() is each for each in alive) for reference in self._opaque[name])


def _parts_of(values: tuple[object, ...]) -> Iterator[bytes | _Reference]:
    for value in values:
        if isinstance(value, partial):
            yield from _parts_of((value.func, *value.args, *value.keywords, *value.keywords.values()))
        elif callable(value):
            yield from _parts_of_function(value)
        else:
            yield f"{type(value).__qualname__}\n".encode()
            is_long = isinstance(value, list) and len(value) > _ITEMS_MAX
            encoded = b"" if is_long else _encoded(value)
            if encoded:
                yield encoded
            elif isinstance(value, list | tuple | dict | set):
                yield lambda: None  # counts as gone: it may be large, and is mostly made for one call
            else:
                yield _reference(value)


def _parts_of_function(function: object) -> Iterator[bytes | _Reference]:
    name = str(getattr(function, "__qualname__", type(function).__qualname__))
    yield ascii((getattr(function, "__module__", None), name)).encode()
    if isinstance(function, FunctionType) and function.__name__ == "<lambda>":  # they all have this name
        code = function.__code__
        constants = [each for each in code.co_consts if isinstance(each, str | int | float)]
        yield ascii((code.co_names, code.co_freevars, constants)).encode()
    owner = getattr(function, "__self__", None)
    if owner is not None:
        if not isinstance(owner, ModuleType):  # a built-in function has its module as `__self__`
            yield _reference(owner)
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
