"""The probes of etcd 3.5: /health, /livez and /readyz. They need no user."""

from __future__ import annotations

from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import parse_qs

from raftstate.errors import RaftstateError
from raftstate.server.node.health import STOPPING
from raftstate.server.rpc.etcd.http import JSON
from raftstate.server.rpc.etcd.json_call import compact_json
from raftstate.server.rpc.etcd.node import Node

CONFIRM_S = 1.0
_CHECKS = {
    "/livez": ("serializable_read",),
    "/readyz": ("data_corruption", "serializable_read", "linearizable_read", "non_learner"),
}
PATHS = frozenset(
    {"/health", *_CHECKS, *(f"{probe}/{check}" for probe, checks in _CHECKS.items() for check in checks)}
)
_TEXT = "text/plain; charset=utf-8"


class Answer(NamedTuple):
    """An HTTP response."""

    status: int
    body: bytes
    content_type: str


async def probe(node: Node, path: str, query: str) -> Answer:
    """Answer a request for one of `PATHS`."""
    arguments = parse_qs(query, keep_blank_values=True)
    excluded = arguments.get("exclude", [])
    if path == "/health":
        return await _health(node, excluded, is_serializable=arguments.get("serializable") == ["true"])
    root, _, only = path[1:].partition("/")
    checks = [check for check in _CHECKS[f"/{root}"] if only in ("", check) and check not in excluded]
    reasons = {check: await _why_failed(node, check) for check in checks}
    lines = "".join(
        f"[-]{check} failed: {why}\n" if why else f"[+]{check} ok\n" for check, why in reasons.items()
    )
    if any(reasons.values()):
        return Answer(HTTPStatus.SERVICE_UNAVAILABLE, lines.encode(), _TEXT)
    return Answer(HTTPStatus.OK, f"{lines if 'verbose' in arguments else ''}ok\n".encode(), _TEXT)


async def _health(node: Node, excluded: list[str], *, is_serializable: bool) -> Answer:
    service = node.service
    reason = ""
    is_damaged = not service.driver.health.may_read and "CORRUPT" not in excluded
    if not is_serializable and await _why_unconfirmed(node):
        reason = "RAFT NO LEADER"
    elif service.driver.gate.is_short_of_space and "NOSPACE" not in excluded:
        reason = "ALARM NOSPACE"
    elif is_damaged or not service.driver.running or not (is_serializable or _is_ready(node)):
        reason = "NOT READY"
    body = compact_json({"health": "false" if reason else "true", "reason": reason})
    return Answer(HTTPStatus.SERVICE_UNAVAILABLE if reason else HTTPStatus.OK, body, JSON)


async def _why_failed(node: Node, check: str) -> str:
    """Return why a check fails; empty: it passes. Anybody may ask, so the reasons have no details."""
    service = node.service
    match check:
        case "serializable_read":  # a restart would help no node that repairs or copies its state
            return "" if service.driver.running else "the node has halted"
        case "data_corruption":
            return "" if service.driver.health.may_read else "the node refuses reads"
        case "non_learner":
            return "the node is a learner" if service.driver.raw.raft.is_learner else ""
    return await _why_unconfirmed(node) or (
        "" if _is_ready(node) else "the node is behind, joining or stopping"
    )


def _is_ready(node: Node) -> bool:
    """Return whether a node should get clients. Damage has a check of its own."""
    driver = node.service.driver
    return not (driver.health.why_not_ready() or driver.applied.is_blank or STOPPING in driver.health.limits)


async def _why_unconfirmed(node: Node) -> str:
    try:
        await node.confirm(CONFIRM_S * node.service.timing.stretch)
    except RaftstateError:
        return "no leader confirms this node's reads"
    return ""
