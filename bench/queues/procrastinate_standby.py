"""procrastinate on PostgreSQL with a synchronous standby: the peer of three nodes."""

from __future__ import annotations

from functools import partial

from bench.queues import procrastinate
from bench.queues.procrastinate import connect, missing

__all__ = ["connect", "missing", "serve"]

serve = partial(procrastinate.serve, standby=True)
