"""A made-up run without violations, for the tests of the verdict."""

from __future__ import annotations

from chaos.history import Operation
from chaos.live.observer import Spell
from chaos.live.stage import Fault
from chaos.live.verdict import Run

S = 1_000_000_000
CUT_NS, HEAL_NS, END_NS = 2 * S, 8 * S, 10 * S


def write(value: int, node: str, begin_ns: int, end_ns: int, outcome: str = "ok") -> Operation:
    return Operation(
        value,
        "write",
        f"k{value % 7}",
        value,
        begin_ns,
        end_ns,
        outcome,
        node=node,  # type: ignore[arg-type]
    )


def good_run() -> Run:
    """Return a run in which the leader n1 is cut off. Its clients are refused; the others continue after 1
    s."""
    inside = [
        write(number, "n1", CUT_NS + number * 10_000_000, CUT_NS + number * 10_000_000 + 5_000_000, "fail")
        for number in range(1, 301)
    ]
    outside = [
        write(1_000 + number, "all", begin_ns := CUT_NS + S + number * 20_000_000, begin_ns + 3_000_000)
        for number in range(200)
    ]
    return Run(
        scenario="split-brain",
        seed=1,
        nodes=["n1", "n2", "n3"],
        length_ns=END_NS,
        faults_by="proxies",
        operations=sorted(inside + outside, key=lambda each: each.invoke_ns),
        counts=[],
        locks=[],
        unanswered=set(),
        spells=[
            Spell("n1", "leader", 1, 0, CUT_NS + 700_000_000),
            Spell("n2", "follower", 1, 0, CUT_NS + 900_000_000),
            Spell("n2", "leader", 2, CUT_NS + 900_000_000, END_NS),
        ],
        faults=[Fault("partition", "n1", CUT_NS, HEAL_NS, [("n1", "n2"), ("n2", "n1")])],
        fault_counts={"partition": {"installed": 1}},
        skipped={},
        stored=[operation.value for operation in outside],
        agree=True,
    )
