"""Shares a busy key fairly among clients, with no help from the store.

A write succeeds only if nobody else has written since its client last heard of the key. Two rules keep that
from being always the same client:

1. A client that is displaced in the middle of its writes *rests* for some more. The others get their turns,
   and fewer writes fail. Its callers' edits gather meanwhile, and then leave in one write.
2. That doesn't help a client that is so far from the store that it never displaces anybody. When it has lost
   for a while, it raises a *flag*. Those who write a busy key look for that now and then, and pause while it
   is up. The flag is a lease without keys, whose id derives from the key. So it needs no right, no reader of
   the keys meets it, and it ends by itself. A user sees only its own leases, and so only its own flags.
"""

from __future__ import annotations

import asyncio
import math
import random
from hashlib import sha256

import raftstate
from raftstate._util.logs import get_logger
from raftstate.client.connection.methods import TIME_TO_LIVE
from raftstate.errors import FailedPreconditionError, LeaseNotFoundError, RaftstateError
from raftstate.pb.v1 import lease_pb2
from raftstate.protocol.limits import LEASE_TTL_MS_MIN
from raftstate.protocol.operations import GrantLease, RevokeLease

log = get_logger("raftstate.client")

REST_WRITES = 8
"""A rest lasts about as long as this many writes, and longer after a hard-won turn."""
REST_S_MAX = 0.2
STARVING_S = 0.2
STARVING_LOSSES = 4
"""A client raises the flag when it has lost for that long, and this many times."""
LOOK_S = 0.2
"""The time between two looks for the flag."""
BUSY_WRITES_PER_S = 20
"""Nobody looks if a key has fewer writes. There are long gaps between them anyway."""
PAUSE_S_MAX = 0.4
_POLL_S = 0.01


class Fairness:
    """What a client has seen of the race for one key."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._loop = asyncio.get_running_loop()
        self._won_at = -math.inf
        self._losses = 0
        """Since the last win or rest."""
        self._losses_before_win = 0
        self._losing_since = 0.0
        self._rest_s = 0.0
        self._has_flag = False
        self._looked_at = self._loop.time()
        self._looked_version: int | None = None
        self._must_look = False

    def note(self, began: float, version: int, *, has_won: bool) -> None:
        """Take note of a write that has just ended. `version`: the key's after it."""
        now = self._loop.time()
        took_s = now - began
        if has_won:
            self._won_at = now
            self._losses_before_win = self._losses or self._losses_before_win
            self._losses = 0
        elif not self._losses and began - self._won_at < took_s:
            writes = REST_WRITES + self._losses_before_win
            self._rest_s = min(REST_S_MAX, writes * took_s) * random.uniform(0.5, 1)
        else:
            self._losing_since = self._losing_since if self._losses else began
            self._losses += 1
        if self._looked_version is None or now - self._looked_at >= LOOK_S:
            writes = 0 if self._looked_version is None else version - self._looked_version
            self._must_look = writes > BUSY_WRITES_PER_S * (now - self._looked_at)
            self._looked_at = now
            self._looked_version = version

    async def wait(self, client: raftstate.AsyncClient) -> bool:
        """Do what is due before the next request. Return whether others have probably written meanwhile."""
        rest_s, self._rest_s = self._rest_s, 0
        must_look, self._must_look = self._must_look, False
        if not self._losses:
            self.stop(client)
        if rest_s:
            await asyncio.sleep(rest_s)
        if self._losses >= STARVING_LOSSES and self._loop.time() - self._losing_since > STARVING_S:
            if must_look or not self._has_flag:
                await self._raise_flag(client)
            return False
        has_paused = False
        until = self._loop.time() + PAUSE_S_MAX
        while must_look and self._loop.time() < until and await self._sees_flag(client):
            has_paused = True
            await asyncio.sleep(_POLL_S)
        return bool(rest_s) or has_paused

    def stop(self, client: raftstate.AsyncClient) -> None:
        """Take this client's flag down: it has won, or its callers have left."""
        self._losses = 0
        if self._has_flag:
            self._has_flag = False
            self._must_look = False
            client._spawn(self._lower_flag(client), "raftstate-flag", finishes=True)

    @property
    def _flag_id(self) -> int:
        return int.from_bytes(sha256(b"starving " + self._key).digest()[:8]) >> 1 or 1

    # A flag only speeds things up. If the store fails, the next write tells the callers.

    async def _raise_flag(self, client: raftstate.AsyncClient) -> None:
        self._has_flag = True
        try:
            await client._execute(GrantLease(self._flag_id, LEASE_TTL_MS_MIN), PAUSE_S_MAX)
        except FailedPreconditionError:
            pass  # it is up already
        except RaftstateError as error:
            log.debug("can't ask other writers of a key to pause", error=error)

    async def _lower_flag(self, client: raftstate.AsyncClient) -> None:
        try:
            await client._execute(RevokeLease(self._flag_id), PAUSE_S_MAX)
        except RaftstateError as error:
            log.debug("can't tell other writers of a key to go on", error=error)

    async def _sees_flag(self, client: raftstate.AsyncClient) -> bool:
        try:
            await client._read(TIME_TO_LIVE, lease_pb2.LeaseTimeToLiveRequest(id=self._flag_id), PAUSE_S_MAX)
        except LeaseNotFoundError:
            return False
        except RaftstateError as error:
            log.debug("can't see whether another writer of a key starves", error=error)
            return False
        return True
