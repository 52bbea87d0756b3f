"""How long a program waits for the store, and which errors it must expect in an outage."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

import raftstate

TIMEOUT_S = 30.0
PASSING_ERRORS = (
    raftstate.NoLeaderError,
    raftstate.DeadlineError,
    raftstate.IndefiniteError,
    raftstate.LockLostError,
)

log = logging.getLogger(__name__)


@contextmanager
def tolerating_outages(*others: type[Exception]) -> Iterator[None]:
    """Log an error that an outage explains, or one of the `others`, and go on after the block."""
    try:
        yield
    except PASSING_ERRORS + others as error:
        log.info("going on after %r", error)
