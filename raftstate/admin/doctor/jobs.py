"""Checks the queues: jobs that are held or that no worker takes, and messages that no job reads.

It also finds the jobs and the timeouts of agents that a wrong clock has delayed.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

from raftstate._connect import connect
from raftstate._util.shell import command
from raftstate.admin.doctor.finding import Finding, note, ok, warning
from raftstate.admin.looking import allow_making
from raftstate.errors import RaftstateError
from raftstate.models.agent.rows import TIMEOUT, AgentRows
from raftstate.models.base.records import now_ms
from raftstate.models.base.store import Store
from raftstate.models.queue.all_queues import queues
from raftstate.models.queue.diagnosis.hints import Hint, distinct, hints_for_queue
from raftstate.models.queue.diagnosis.pushed import IF_RIGHT, moment, sample_ahead
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.stored.schedules import AHEAD_MS

_QUEUES_MAX = 200
_SAMPLE = 50
_FINDINGS_MAX = 20


def diagnose(url: str | None, timeout_s: float, tls: Path | None) -> list[Finding]:
    """Return findings about the queues. There are none without queues, or without the right to read them."""
    # A node's operator may lack the keys or the rights of its programs. The other checks report an outage.
    with suppress(RaftstateError), connect(url, timeout=timeout_s, tls=tls) as client:
        allow_making(client._async, False)
        store = client._async
        return client._run(_findings(store, timeout_s)) + client._run(_agent_findings(store, timeout_s))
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


async def _agent_findings(store: Store, timeout_s: float) -> list[Finding]:
    """Return a warning for each agent of a sample whose timeout counts from a time in the future."""
    findings: list[Finding] = []
    with suppress(TimeoutError, RaftstateError):  # a role may have the right to the queues alone
        async with asyncio.timeout(timeout_s):
            async for agent in sample_ahead(store, AgentRows(store), (TIMEOUT,), _SAMPLE):
                if agent.changed_ms <= now_ms() + AHEAD_MS:
                    continue
                after_ms, event = agent.timeouts[agent.state or ""]
                found = (
                    f"the timeout of agent {agent.id!r:.80} is due at {moment(agent.timeout_ms)}, because a"
                    f" clock was ahead: it was to wait for {timedelta(seconds=round(after_ms / 1_000))}, but"
                    f" from {moment(agent.changed_ms)} on"
                )
                sending = command("agent send", agent.id, event)
                advice = f"{IF_RIGHT}, send its event once it has really waited that long ({sending})"
                findings.append(warning("agents", found, advice))
    return findings[:_FINDINGS_MAX]
