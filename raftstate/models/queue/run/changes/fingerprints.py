"""Notices a new call that would repeat the work of a finished one.

Names such as f"pay {number}" depend on an order. If a replay sees another one, "pay 0" returns its stored
result for another invoice, and the invoice that it has paid comes again as "pay 1".

So a job whose tasks make calls concurrently stores a *fingerprint* with each step and child: a hash of its
function and arguments. Changed arguments alone are fine. But a new call must not have the fingerprint of a
finished one whose name this run has used for other arguments.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from functools import partial
from hashlib import blake2b
from types import FunctionType

from raftstate.models.codec import codec
from raftstate.models.queue.run.claim import JobClaim
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.protocol.operations import Put

_END_ITEMS = 3
"""A long list counts by its length and so many items at each end. A chat passes its history to each step."""


class Fingerprints:
    """The fingerprints of one run's calls."""

    def __init__(self, claim: JobClaim) -> None:
        self._claim = claim
        self._own: dict[str, bytes] = {}
        self._uncompared: list[str] = []
        self._displaced: Counter[bytes] = Counter()
        """How many finished calls have each fingerprint, less the replayed calls that have it now."""

    def note_call(self, name: str, *given: object) -> None:
        """Take note of what a call is made with."""
        # The row is encrypted like the job's others. The job's prefix keeps jobs from being compared.
        digest = blake2b(self._claim.keys.of_run(), digest_size=12)
        for part in _parts_of(given):
            digest.update(part)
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
                self._displaced[codec.decode_row(row.value, bytes, "a fingerprint")] += 1
                self._displaced[self._own[other]] -= 1
        return self._displaced[self._own[name]] > 0


def _parts_of(values: tuple[object, ...]) -> Iterator[bytes]:
    for value in values:
        if isinstance(value, partial):
            yield from _parts_of((value.func, *value.args, *value.keywords, *value.keywords.values()))
        elif callable(value):  # not the object of a method, which may change from run to run
            yield codec.encode(str(getattr(value, "__qualname__", type(value).__qualname__)))
            if isinstance(value, FunctionType) and value.__name__ == "<lambda>":  # they all have this name
                code = value.__code__
                constants = [each for each in code.co_consts if isinstance(each, str | int | float)]
                yield ascii((code.co_names, code.co_freevars, constants)).encode()
        elif isinstance(value, list) and len(value) > 2 * _END_ITEMS:
            yield _encoded([len(value), *value[:_END_ITEMS], *value[-_END_ITEMS:]])
        else:
            yield _encoded(value)


def _encoded(value: object) -> bytes:
    try:
        return codec.encode(value, as_fields=True)
    except Exception:  # noqa: BLE001 - it is no data, such as a client, so only its class counts
        return codec.encode(type(value).__qualname__)
