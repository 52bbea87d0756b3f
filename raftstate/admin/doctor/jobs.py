"""Checks the queues: jobs that are held or that no worker takes, and messages that no job reads."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

from raftstate._connect import connect
from raftstate.admin.doctor.finding import Finding, note, ok, warning
from raftstate.admin.looking import allow_making
from raftstate.errors import RaftstateError
from raftstate.models.base.store import Store
from raftstate.models.queue.all_queues import queues
from raftstate.models.queue.diagnosis.hints import Hint, distinct, hints_for_queue
from raftstate.models.queue.stored.rows import JobRows

_QUEUES_MAX, _SAMPLE, _FINDINGS_MAX = 200, 50, 20


def diagnose(url: str | None, timeout_s: float, tls: Path | None) -> list[Finding]:
    """Return findings about the queues. There are none without queues, or without the right to read them."""
    # A node's operator may lack the keys or the rights of its programs. The other checks report an outage.
    with suppress(RaftstateError), connect(url, timeout=timeout_s, tls=tls) as client:
        allow_making(client._async, False)
        return client._run(_findings(client._async, timeout_s))
    return []


async def _findings(store: Store, timeout_s: float) -> list[Finding]:
    hints: list[Hint] = []
    count = 0
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            async for name in queues(store):
                hints += await hints_for_queue(JobRows(store, name), _SAMPLE, timeout_s)
                count += 1
                if count == _QUEUES_MAX:
                    break
    findings = [
        (note if each.kind == "never read" else warning)("jobs", each.found, each.advice)
        for each in distinct(hints)[:_FINDINGS_MAX]
    ]
    if findings or not count:
        return findings
    return [ok("jobs", f"nothing was found that holds up jobs, in {count:,} queue{'s' * (count != 1)}")]
