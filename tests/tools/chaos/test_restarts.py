"""Tests the scenario `restarts`, and that each check of its verdict can fail."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from chaos.restarts.calls import error_of_status
from chaos.restarts.notes import (
    ALL,
    CLIENTS,
    FIRST,
    FOLLOWER,
    LEADER,
    WATCHED,
    WATCHERS,
    Call,
    Change,
    Outcome,
    Restart,
    Run,
    StreamEnd,
    Watcher,
    name_watcher,
)
from chaos.restarts.play import SCENARIO
from chaos.restarts.verdict import ErrorCount, judge, summary
from raftstate.supervisor import SERVE_COMMAND

RESTARTS = [
    Restart(FOLLOWER, ["n1"], 100, 150, 190),
    Restart(LEADER, ["n1"], 200, 250, 290),
    Restart(ALL, ["n1", "n2", "n3"], 300, 350, 390),
]
PUTS = [
    Call(client, "n1", True, WATCHED, at_ns, at_ns, at_ns + 1)
    for restart in RESTARTS
    for at_ns, client in enumerate((*CLIENTS, FIRST), restart.began_ns)
]
NEWEST = PUTS[-1].value
GET = Call("etcd", "n1", False, WATCHED, NEWEST, 400, 401)
STORED = [Change(revision, WATCHED, put.began_ns) for revision, put in enumerate(PUTS, 1)]
ENDS = [
    StreamEnd(client, "n1", 0, 110, True, "refused", "UNAVAILABLE", "stopping")
    for client in ("pipeline", *(name_watcher(*each) for each in WATCHERS[1:]))
]
GOOD = Run(1, RESTARTS, [*PUTS, GET], ENDS, [Watcher("etcd watch", STORED, 2)], STORED)


def put(
    outcome: Outcome, *, stored: int, at_ns: int = 120, client: str = "etcd", status: str = "UNAVAILABLE"
) -> dict[str, Any]:
    """Return the changes to a run for one more put, which is stored this many times."""
    call = Call(client, "n1", True, "register/1", 7, at_ns, at_ns + 20, outcome, status, "at 1.2.3.4; why")
    return {"calls": [*GOOD.calls, call], "stored": STORED + [Change(99, call.key, 7)] * stored}


def watched(*events: Change) -> dict[str, Any]:
    return {"watchers": [Watcher("etcd watch", list(events), 1)]}


@pytest.mark.parametrize(
    "changes",
    [
        {},
        put("not sent", stored=0),
        put("refused", stored=0),
        put("cut off", stored=0),
        put("cut off", stored=1, at_ns=320),
        put("unknown", stored=0, at_ns=290),
        put("unknown", stored=1, at_ns=380),
    ],
)
def test_errors_that_a_client_can_retry_and_doubts_without_a_majority_are_valid(
    changes: dict[str, Any],
) -> None:
    verdict = judge(replace(GOOD, **changes))
    assert (verdict.valid, verdict.reasons, verdict.acknowledged) == (True, [], len(PUTS))


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        (put("ok", stored=0), "1 acknowledged writes are lost"),
        (put("ok", stored=2), "1 writes are stored twice"),
        (put("refused", stored=1), "1 refused writes are stored"),
        (put("refused", stored=1, at_ns=320), "1 refused writes are stored"),
        (put("not sent", stored=1), "1 refused writes are stored"),
        (put("unknown", stored=0), "1 writes have an unknown outcome"),
        (put("unknown", stored=1, at_ns=220), "1 writes have an unknown outcome"),
        (put("unknown", stored=1, at_ns=390), "1 writes have an unknown outcome"),
        (put("cut off", stored=1), "1 writes have an unknown outcome"),
        (put("unknown", stored=0, at_ns=320, status="CANCELLED"), "1 calls ended with CANCELLED"),
        (put("refused", stored=0, client=FIRST), "1 writes failed at a node that said SERVING"),
        (put("refused", stored=0, client="library"), "1 calls of the library failed"),
        ({"ends": [*ENDS, replace(ENDS[1], status="CANCELLED")]}, "1 streams ended with another status"),
        (watched(*STORED[:-1]), "1 events were missed"),
        (watched(*STORED, STORED[-1]), "1 events were repeated"),
        (watched(STORED[1], STORED[0], *STORED[2:]), "1 events were misplaced"),
        ({"calls": [*PUTS, replace(GET, value=PUTS[0].value)]}, "1 keys are not linearizable"),
        ({"errors": ["the run broke off"], "stored": None}, "the run broke off"),
    ],
)
def test_a_bad_history_is_not_valid(changes: dict[str, Any], reason: str) -> None:
    verdict = judge(replace(GOOD, **changes))
    assert (verdict.valid, verdict.violations) == (False, 1)
    assert verdict.reasons[0].startswith(reason)


def test_a_read_of_a_write_that_is_not_stored_is_not_linearizable() -> None:
    changes = put("unknown", stored=0, at_ns=320)
    changes["calls"].append(replace(GET, key="register/1", value=7))
    assert judge(replace(GOOD, **changes)).reasons == ["1 keys are not linearizable, such as register/1"]


@pytest.mark.parametrize(
    ("changes", "gaps"),
    [
        ({"calls": PUTS}, ["read"]),
        ({"calls": [*PUTS[:2], *PUTS[3:], GET]}, ["call of 'pipeline' in a stop of a follower"]),
        ({"restarts": RESTARTS[:2]}, [f"call of {client!r} in a stop of all nodes" for client in CLIENTS]),
        ({"ends": ENDS[:-1]}, ["stream of 'etcd watch over 80 ms' that a node ended"]),
        (
            {"ends": [replace(ENDS[0], was_served=False), *ENDS[1:]]},
            ["stream of 'pipeline' that a node ended"],
        ),
        (
            {
                "calls": [
                    replace(call, client="etcd") if call.client == FIRST else call for call in GOOD.calls
                ]
            },
            ["acknowledged write of 'first write'"],
        ),
    ],
)
def test_a_run_that_leaves_a_check_unused_is_unknown(changes: dict[str, Any], gaps: list[str]) -> None:
    verdict = judge(replace(GOOD, **changes))
    assert (verdict.valid, verdict.reasons) == (None, [f"the run had no {gap}" for gap in gaps])


def test_errors_are_counted_by_restart_and_client() -> None:
    changes = put("unknown", stored=1, at_ns=320)
    changes["calls"] += [replace(GET, outcome="not sent", began_ns=210, ended_ns=211)] * 2
    verdict = judge(replace(GOOD, **changes, ends=ENDS[:1]))
    assert verdict.errors == [
        ErrorCount(FOLLOWER, "pipeline", "stream ended: UNAVAILABLE stopping", 1, 0),
        ErrorCount(ALL, "etcd", "put unknown: UNAVAILABLE at N.N.N.N", 1, 1),
        ErrorCount(LEADER, "etcd", "not sent, because the node took no connection", 2, 0),
    ]
    assert "2 more calls and streams were not sent" in summary(verdict)


@pytest.mark.parametrize(
    ("status", "text", "outcome"),
    [
        ("UNAVAILABLE", "failed to connect to all addresses; last error: refused", "not sent"),
        ("UNAVAILABLE", "etcdserver: no leader", "refused"),
        ("UNAVAILABLE", "Socket closed", "cut off"),
        ("UNAVAILABLE", "etcdserver: request timed out", "unknown"),
        ("CANCELLED", "CANCELLED", "unknown"),
        ("DEADLINE_EXCEEDED", "Deadline Exceeded", "unknown"),
    ],
)
def test_a_status_says_what_is_known_of_a_call(status: str, text: str, outcome: Outcome) -> None:
    assert error_of_status(status, text).outcome == outcome


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_one_restart_of_each_kind_breaks_no_promise(tmp_path: Path) -> None:
    # On a busy machine, the usual timeout causes elections, which leave writes in doubt.
    command = ("env", "RAFTSTATE_CLUSTER__ELECTION_TIMEOUT_MS=3000", *SERVE_COMMAND)
    SCENARIO.run(tmp_path, seed=1, seconds=0.1, tell=print, command=command)
    verdict = json.loads((tmp_path / "verdict.json").read_text())
    # Three stops may miss one of the clients, so the verdict may be unknown.
    assert verdict["violations"] == 0, verdict["reasons"]
    assert list(verdict["faults"]) == ["restart a follower", "restart the leader", "restart all nodes"]
    assert min(verdict["acknowledged"], verdict["events"], len(verdict["errors"])) > 0
