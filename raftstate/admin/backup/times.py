"""Finds out when revisions were made, so that a restore can ask for a time.

The times come from the clocks of the cluster's leaders, not from this machine.
"""

from __future__ import annotations

import time

from raftstate.admin.backup.layout import Moment
from raftstate.client import AsyncClient
from raftstate.errors import OutOfRangeError, UnimplementedError
from raftstate.protocol.limits import TIME_S_MAX

MOMENTS_MAX = 500
"""The most revisions whose times are stored at once. If an hour of changes is stored at once, its times are
about 8 seconds apart. With --follow they are a second apart.
"""
_STEP_MS_MIN = 1_000
_HOUR_MS = 3_600_000


async def latest(client: AsyncClient) -> Moment:
    """Return the latest revision, and when it was made.

    If the cluster doesn't know that, return revision 0 and this machine's time.
    """
    try:
        newest = (await client.revision_at(TIME_S_MAX)).newest
    except (OutOfRangeError, UnimplementedError):  # no revision has a time yet
        return Moment(0, time.time_ns() // 1_000_000)
    return Moment(newest.revision, round(newest.time * 1_000))


class Times:
    """Collects the times of revisions for the next segments with changes.

    Args:
        client: a client of the cluster.
        since_ms: the time of the last stored revision. Only later times are asked for.
    """

    def __init__(self, client: AsyncClient, since_ms: int) -> None:
        self._client = client
        self._asked_ms = since_ms
        self._untaken: list[Moment] = []

    async def take(self, last: int) -> tuple[list[Moment], int]:
        """Return the new moments up to revision `last`, and a time at which `last` existed."""
        newest = await latest(self._client)
        if newest.time_ms < self._asked_ms:
            # A clock that was ahead has been corrected. Nobody knows when, so ask for the whole last hour.
            self._asked_ms = newest.time_ms - _HOUR_MS
        if newest.time_ms > self._asked_ms:
            self._untaken += await _moments_since(self._client, self._asked_ms, newest)
            self._asked_ms = newest.time_ms
        taken = [moment for moment in self._untaken if moment.revision <= last]
        self._untaken = self._untaken[len(taken) :]
        if taken and taken[-1].revision == last:
            return taken, taken[-1].time_ms
        return taken, self._untaken[0].time_ms if self._untaken else newest.time_ms


async def _moments_since(client: AsyncClient, since_ms: int, newest: Moment) -> list[Moment]:
    """Return some revisions that were made after a time, up to the newest, in their order.

    This goes back in time from answer to answer, so a period without writes takes only one question. The
    questions are asked one by one, because a busy node can't answer many at once before they time out.
    """
    step_ms = max(_STEP_MS_MIN, (newest.time_ms - since_ms) // MOMENTS_MAX)
    found = {newest.revision: newest.time_ms}
    time_ms = newest.time_ms - step_ms
    while time_ms > since_ms:
        try:
            answer = await client.revision_at(time_ms / 1_000)
        except (OutOfRangeError, UnimplementedError):  # no earlier times are known
            break
        found[answer.revision] = round(answer.time * 1_000)
        time_ms = min(time_ms - step_ms, found[answer.revision] - 1)
    return [Moment(revision, found[revision]) for revision in sorted(found)]
