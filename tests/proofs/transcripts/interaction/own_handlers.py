"""Commands for our own transcripts that etcd's format lacks.

    read-index NODE CONTEXT            request a read index; a later Ready has it among its ReadStates
    report-snapshot NODE PEER [failed] tell the leader NODE whether its snapshot reached PEER
    step-down NODE                     make a leader a follower
    restart NODE                       stop NODE and start it from its storage; unfinished writes are lost
    damage NODE INDEX                  make a log record unreadable; if it is the last one, its term stays
    known mend NODE INDEX                    make the record readable again may-campaign NODE true|false
    set whether NODE's application lets it stand for election

This module both parses and runs these commands, because each is a single call.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from tests.proofs.transcripts.datadriven import Directive
from tests.proofs.transcripts.interaction.output import CommandError

if TYPE_CHECKING:
    from tests.proofs.transcripts.interaction.environment import Environment


def _words(directive: Directive, usage: str) -> list[str]:
    """Return the arguments of a command, which must be as many as `usage` has."""
    words = [argument.key for argument in directive.arguments if not argument.values]
    if len(words) != len(directive.arguments) or len(words) != len(usage.split()):
        raise ValueError(f"line {directive.line}: the usage is: {directive.command} {usage}")
    return words


def _read_index(env: Environment, directive: Directive) -> None:
    node_id, context = _words(directive, "NODE CONTEXT")
    env.node(int(node_id)).raw.read_index(context.encode())


def _report_snapshot(env: Environment, directive: Directive) -> None:
    failed = len(directive.arguments) == 3
    node_id, peer, *result = _words(directive, "NODE PEER failed" if failed else "NODE PEER")
    if result not in ([], ["failed"]):
        raise CommandError(f"the last argument must be 'failed' or absent, not {result[0]}")
    env.node(int(node_id)).raw.report_snapshot(int(peer), ok=not failed)


def _step_down(env: Environment, directive: Directive) -> None:
    (node_id,) = _words(directive, "NODE")
    env.node(int(node_id)).raw.step_down()


def _restart(env: Environment, directive: Directive) -> None:
    (node_id,) = _words(directive, "NODE")
    env.restart(int(node_id))


def _damage(env: Environment, directive: Directive) -> None:
    node_id, index = _words(directive, "NODE INDEX")
    env.node(int(node_id)).storage.damaged.add(int(index))


def _mend(env: Environment, directive: Directive) -> None:
    node_id, index = _words(directive, "NODE INDEX")
    env.node(int(node_id)).storage.damaged.remove(int(index))


def _may_campaign(env: Environment, directive: Directive) -> None:
    node_id, answer = _words(directive, "NODE true|false")
    if answer not in ("true", "false"):
        raise CommandError(f"the last argument must be true or false, not {answer}")
    env.node(int(node_id)).raw.raft.may_campaign = answer == "true"


OWN_HANDLERS: dict[str, Callable[[Environment, Directive], None]] = {
    "damage": _damage,
    "may-campaign": _may_campaign,
    "mend": _mend,
    "read-index": _read_index,
    "report-snapshot": _report_snapshot,
    "restart": _restart,
    "step-down": _step_down,
}
