"""Makes grpcio let go of event loops that have ended.

grpcio's poller notes each loop that opens a channel, and keeps them all for as long as any channel exists. So
a program with one lasting client would keep a loop for each `asyncio.run`, and for each sync client that it
has closed. A loop of uvloop takes 260 kB.

The poller's table has no name that Python can reach. If a release of grpcio hides it differently, the loops
only stay as before; a test notices that.
"""

from __future__ import annotations

import asyncio
import gc
import threading


def forget_closed_loops() -> None:
    """Remove the closed loops from the poller's table. The caller must hold a channel."""
    for thread in threading.enumerate():
        poller = getattr(getattr(thread, "_target", None), "__self__", None)
        if type(poller).__name__ != "PollerCompletionQueue":
            continue
        for table in gc.get_referents(poller):
            for key in list(table) if isinstance(table, dict) else ():
                if isinstance(key, asyncio.AbstractEventLoop) and key.is_closed():
                    table.pop(key, None)
