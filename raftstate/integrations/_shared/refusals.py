"""Remembers what a client had no right to do, so that it rarely tries. Frequent refusals raise an alert."""

from __future__ import annotations

import math
import time
from weakref import WeakKeyDictionary

from raftstate.models.base.store import Store

_REFUSED_S = 3_600
_refused_at_s: WeakKeyDictionary[Store, dict[str, float]] = WeakKeyDictionary()


def note_refusal(store: Store, what: str) -> None:
    """Record that a store's client has lacked the right to something."""
    _refused_at_s.setdefault(store.outside, {})[what] = time.monotonic()


def was_refused(store: Store, what: str) -> bool:
    """Return whether that has happened within the last hour."""
    return time.monotonic() - _refused_at_s.get(store.outside, {}).get(what, -math.inf) < _REFUSED_S
