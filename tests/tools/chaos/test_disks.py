"""The scenario `disks` finds pauses, elections and missing alarms, and says what it skips."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from chaos.__main__ import main
from chaos.live.command import summary
from chaos.live.observer import Observer
from chaos.live.phases import KINDS, Limits, Phase, longest_pause_ms
from chaos.live.report import render
from chaos.live.verdict import judge
from cluster.disks import delayed_syncs
from cluster.interface import DiskReads
from raftstate.errors import FailedPreconditionError
from raftstate.pb.v1.cluster_pb2 import StatusResponse
from tests.tools.chaos.good_runs import S, good_run

AT_THE_LIMITS = Phase(
    name="hung leader",
    ill=["n1"],
    from_ms=0,
    to_ms=10_000,
    limits=Limits(pause_s=10, elections=1, named=True),
    pauses_ms=dict.fromkeys(KINDS, 10_000),
    elections=1,
    named_ms={"n1": 5_000},
)


@pytest.mark.parametrize(
    ("successes_s", "pause_s"), [([], 10), ([1, 17], 7), ([12, 30], 8), ([11, 17, 19], 6)]
)
def test_pauses_at_the_start_and_the_end_of_a_phase_count(successes_s: list[int], pause_s: int) -> None:
    assert longest_pause_ms([each * S for each in successes_s], 10 * S, 20 * S) == pause_s * 1e3


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"pauses_ms": {"reads": 1, "locks": 10_001}}, "locks paused for more than 10 s"),
        ({"elections": 2}, "2 elections, with 1 allowed"),
        ({"named_ms": {}}, "the disk of n1 was ill, but alarms named no node"),
        ({"named_ms": {"n1": 1, "n2": 1}}, "the disk of n1 was ill, but alarms named n1, n2"),
    ],
)
def test_only_a_phase_over_its_limits_spoils_a_run(change: dict[str, object], reason: str) -> None:
    run = replace(good_run(), phases=[AT_THE_LIMITS, replace(AT_THE_LIMITS, **change)])
    verdict = judge(run)
    assert (verdict.valid, verdict.reasons) == (False, [f"{reason} (hung leader)"])
    page = render(run, verdict, scenario="", command="", files=[])
    assert page[page.index("<tbody>") : page.index("</tbody>")].count('class="bad"') == 1


@pytest.mark.parametrize(
    ("size_mb", "loop_waits", "valid"), [(32, 1_000, True), (32, 1_001, False), (1, 0, None)]
)
def test_a_cold_node_must_read_its_disk_but_not_on_its_loop(
    size_mb: int, loop_waits: int, valid: bool | None
) -> None:
    phase = replace(AT_THE_LIMITS, cold=DiskReads(size_mb * 10**6, loop_waits))
    assert judge(replace(good_run(), phases=[phase])).valid is valid


def test_the_first_alarm_about_a_disk_within_the_phase_names_a_node() -> None:
    observer = Observer(lambda: 9 * S)
    for node, at_s, alarm in [("n1", 1, "disk"), ("n2", 3, "network"), ("n3", 4, "disk"), ("n3", 5, "disk")]:
        observer.heard(node, at_s * S, StatusResponse(alarms=[f"look at the {alarm}"]))
    assert observer.disk_alarms_ms(2 * S) == {"n3": 2_000}


@pytest.mark.parametrize("scenario", ["disks", "rolling-upgrade"])
def test_a_failed_change_of_members_spoils_a_run(scenario: str) -> None:
    verdict = judge(replace(good_run(), scenario=scenario, skipped={"new member": "no leader"}))
    assert (verdict.valid, verdict.reasons) == (False, ["a change of members failed: no leader"])


def test_a_machine_without_strace_skips_visibly(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(FailedPreconditionError) as refused, delayed_syncs(os.getpid(), 1):
        pass
    run = replace(good_run(), scenario="disks", skipped={"hung disk": str(refused.value)})
    verdict = judge(run)
    assert verdict.valid
    assert "SKIPPED hung disk: strace is not installed" in summary(verdict)
    assert "Skipped: hung disk" in render(run, verdict, scenario="", command="", files=[])


def test_two_nodes_are_too_few(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "disks", "--nodes", "2"]) == 2
    assert "--nodes 3 or more" in capsys.readouterr().err
