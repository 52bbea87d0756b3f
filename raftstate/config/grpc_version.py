"""Tells whether a release of grpcio refuses an oversized request in time."""

from __future__ import annotations

import re

TAKES_ANY_SIZE = "this release of grpcio receives a request of any size before it refuses it"
UPGRADE = "one oversized request can take all memory: upgrade with `pip install 'grpcio>=1.83.1'`"


def takes_any_size(version: str) -> bool:
    """Return whether a server holds all of a message that is over its limit. Two branches got the fix."""
    release = tuple(map(int, re.findall(r"\d+", version)[:3]))
    return release < (1, 82, 2) or release == (1, 83, 0)
