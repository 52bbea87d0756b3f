"""What the members share, and what they note. All times are of this machine's monotonic clock."""

from __future__ import annotations

from typing import Literal

import msgspec

HITS = "values/hits"
"""A counter that goes up by one."""
USAGE = "values/usage/"
"""A mapping, whose one value also goes up by one."""
CREDITS = "values/credits"
"""A counter from which more is spent than comes in, with `at_least=0`."""
RATE = "values/rate"
RATE_LIMIT = 20
RATE_PER_S = 2.0
SLOTS = "values/slots"
PLACES = 3
TTL_S = 2.0

Kind = Literal["add", "read", "update", "credit", "take"]


class Begun(msgspec.Struct, tag=True, array_like=True):
    """A call has begun. `id`: the member's number, and the call's. `amount`: what it adds or takes."""

    id: tuple[int, int]
    kind: Kind
    amount: int
    at_ns: int


class Ended(msgspec.Struct, tag=True, array_like=True):
    """A call has ended. "refused": by its bound or limit. `total`: of a counter or the mapping's value."""

    id: tuple[int, int]
    outcome: Literal["ok", "refused", "failed", "unknown"]
    total: int
    at_ns: int


class Held(msgspec.Struct, tag=True, array_like=True):
    """A member had a place of the semaphore at `at_ns`: its `check` passed just after that."""

    member: int
    token: int
    at_ns: int


class Lost(msgspec.Struct, tag=True, array_like=True):
    """A member has learnt that it has lost its place."""

    member: int


Note = Begun | Ended | Held | Lost
