"""The exploration finds planted bugs, covers what it claims, and says how to repeat a find."""

from __future__ import annotations

import inspect
import json
import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from chaos.__main__ import main
from chaos.explore import schedule
from chaos.explore.node import Event
from chaos.explore.properties import Committed, Elected, Fact, Logged, Read, extend
from chaos.explore.scenarios import SCENARIOS
from chaos.explore.search import Search
from chaos.explore.walks import walk
from chaos.explore.world import Move, State, World
from chaos.invariants import Violation
from raftstate.server.raft import candidate
from raftstate.server.raft.raft import Raft
from raftstate.server.raft.rawnode import RawNode
from raftstate.server.raft.types import Entry
from tests.proofs.cases import ROOT
from tests.proofs.mutants import MUTANTS

LEADS_TOO_EARLY, ASKS_TOO_EARLY = 159, 162
ENTRY = Entry(index=2, term=2)


def plant(case: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Apply the mutant of a case to this process."""
    function = {LEADS_TOO_EARLY: candidate._lead_if_durable, ASKS_TOO_EARLY: Raft.send}[case]
    (edit,) = next(mutant.edits for mutant in MUTANTS if mutant.case == case)
    source, names = inspect.getsource(function), {}
    assert edit.old in source
    exec(textwrap.dedent(source.replace(edit.old, edit.new)), names)
    monkeypatch.setattr(function, "__code__", names[function.__name__].__code__)


@pytest.mark.gate
def test_the_quick_share_catches_both_ways_to_win_with_what_a_crash_takes() -> None:
    for case, name, violated in (
        (LEADS_TOO_EARLY, "lost-terms", "election_safety"),
        (ASKS_TOO_EARLY, "lost-tails", "leader_completeness"),
    ):
        scenario = SCENARIOS[name]
        with pytest.MonkeyPatch.context() as monkeypatch:
            plant(case, monkeypatch)
            for seed in range(1, scenario.quick_walks + 1):
                find = walk(scenario, seed)
                if find and find.violation.invariant == violated:
                    break
            else:
                pytest.fail(f"no quick walk of {name} catches case {case}")
        assert walk(scenario, seed) is None


@pytest.mark.gate
def test_a_find_is_shortened_and_its_command_repeats_it(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    plant(LEADS_TOO_EARLY, monkeypatch)
    assert main(["explore", "--quick", "--json", "-"]) == 1
    told = capsys.readouterr()
    found = json.loads(told.out)["parts"][-1]["violation"]
    assert len(found["schedule"]) < 16
    assert f"repeat it with: {found['command']}\n" in told.err
    assert main([*found["command"].split()[3:], "--json", "-"]) == 1
    assert [part["violation"] for part in json.loads(capsys.readouterr().out)["parts"]] == [found]


@pytest.mark.prove
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize(("case", "events"), [(LEADS_TOO_EARLY, 3), (ASKS_TOO_EARLY, 4)])
def test_the_complete_search_catches_them_too(
    case: int, events: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(case, monkeypatch)
    scenario = SCENARIOS["elections"]
    find = Search(scenario, events, 2, print).run()
    assert find
    violation, rounds = schedule.shrink(scenario, find)
    assert str(schedule.replay(scenario, rounds)[0]) == str(violation)
    monkeypatch.undo()
    assert schedule.replay(scenario, rounds)[0] is None


@pytest.mark.slow
def test_skipping_known_states_loses_none() -> None:
    class Unpruned(Search):
        def _is_new(self, state: State, events: int, faults: int) -> bool:
            super()._is_new(state, events, faults)
            return True

    pruned, unpruned = (kind(SCENARIOS["elections"], 2, 1, print) for kind in (Search, Unpruned))
    assert (pruned.run(), unpruned.run()) == (None, None)
    assert len(pruned.seen) == len(unpruned.seen) > 100


@pytest.mark.slow
def test_the_hash_seed_changes_no_move() -> None:
    program = """
from chaos.explore import scenarios, search, walks, world
move = world.World.move
def printed(self, state, chosen):
    print(state.work, state.waiting, sorted(state.stalled))
    return move(self, state, chosen)
world.World.move = printed
for seed, scenario in enumerate(scenarios.SCENARIOS.values()):
    walks.walk(scenario, seed)
search.Search(scenarios.SCENARIOS["elections"], 1, 2, print).run()
"""
    command = [sys.executable, "-c", program]
    outputs = {
        subprocess.check_output(command, cwd=ROOT, env={**os.environ, "PYTHONHASHSEED": seed})
        for seed in "12"
    }
    assert len(outputs) == 1


def test_an_empty_node_joins_by_a_snapshot_and_can_lead() -> None:
    world = World(SCENARIOS["joining"])
    state = world.start()
    moves: list[Move] = [
        Event("add", 1, 3),
        Event("reconnect", 1),
        Event("promote", 1, 3),
        Event("remove", 1, 1),
        Event("campaign", 3),
    ]
    for move in moves:
        state = world.move(state, move)
        while state.work:
            state = world.move(state, None)
    assert [node.id for node in world.nodes if node.leads] == [3]


def test_an_error_of_the_core_is_a_violation(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(RawNode, "propose", lambda _node, _data: 1 / 0)
    assert main(["explore", "elections", "--complete", "1", "0"]) == 1
    assert capsys.readouterr().out.splitlines()[1:-1] == [
        "  n1 leads term 2",
        "  n1: write",
        "  => no_halt: n1 halts with ZeroDivisionError: division by zero",
        "repeat it with: python -m chaos explore elections --complete 1 0",
    ]


@pytest.mark.parametrize(
    ("facts", "violated"),
    [
        ((Elected(1, 2, 2, ()), Elected(2, 2, 2, ())), "election_safety"),
        ((Elected(1, 2, 2, ()), Elected(1, 2, 2, ())), "election_safety"),
        ((Logged(ENTRY, 1), Logged(ENTRY, 2)), "log_matching"),
        ((Logged(ENTRY, 1), Logged(Entry(2, 2, data=b"other"), 1)), "log_matching"),
        ((Committed(ENTRY, term=2), Elected(1, 3, 2, ())), "leader_completeness"),
        ((Committed(ENTRY), Committed(Entry(2, 3))), "state_machine_safety"),
        ((Read(index=2, committed=3),), "read_index"),
    ],
)
def test_facts_violate_a_property_in_either_order(facts: tuple[Fact, ...], violated: str) -> None:
    for ordered in (facts, facts[::-1]):
        with pytest.raises(Violation, match=violated):
            extend(frozenset(), ordered)


def test_a_leader_may_lack_what_is_compacted_or_committed_in_a_later_term() -> None:
    facts = (Committed(ENTRY, term=4), Elected(1, 3, 2, ()), Elected(2, 5, 3, ()))
    assert extend(frozenset(), facts) == set(facts)


def test_a_clean_run_reports_what_it_has_covered(tmp_path: Path) -> None:
    file = tmp_path / "results.json"
    assert main(["explore", "snapshots", "joining", "--seeds", "1", "--json", str(file)]) == 0
    told = json.loads(file.read_text("utf-8"))
    assert told["violations"] == 0
    assert [(part["scenario"], part["walks"]) for part in told["parts"]] == [("snapshots", 1), ("joining", 1)]


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ("election", "there is no scenario 'election'; choose from"),
        ("--seeds 0", "must be above 0"),
        ("--quick --seeds 3", "not allowed with argument --quick"),
        ("--complete 1 1", "needs a scenario"),
        ("elections --complete 1 -1", "must be a number from 0 to"),
        ("elections --complete 1 1 --seed-base 2", "uses no seeds"),
        ("--json no/such/folder", "No such file"),
    ],
)
def test_wrong_arguments_are_refused(arguments: str, reason: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        sys.exit(main(["explore", *arguments.split()]))
    assert reason in capsys.readouterr().err
