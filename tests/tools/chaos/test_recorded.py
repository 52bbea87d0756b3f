"""Tests that a run of real nodes is recorded, and shown in the docs."""

from __future__ import annotations

import argparse
import json
import sys
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from chaos.live import command
from chaos.live.command import figures
from chaos.live.stage import FailedStartError, Stage
from chaos.live.verdict import judge
from chaos.recorded import replace
from raftstate.errors import NoLeaderError
from raftstate.supervisor import LocalCluster
from tests.tools.chaos.good_runs import good_run
from tests.tools.chaos.reports import read_run
from tools.docs.generate import chaos_page

ROOT = Path(__file__).resolve().parents[3]


def test_the_docs_show_the_newest_run_even_if_its_verdict_is_unknown(tmp_path: Path) -> None:
    page, ledger = (ROOT / "docs/evidence/chaos.md").read_text("utf-8"), tmp_path / "live.jsonl"
    without = chaos_page(page, ledger)
    assert "No run is recorded yet." in without
    run = good_run()
    verdict = judge(run)
    replace(ledger, figures(run, verdict), "abc1")
    first = chaos_page(without, ledger)
    assert "| verdict | valid |" in first
    assert "| faults | 1: 1 partition |" in first
    verdict.valid, verdict.unknown, verdict.reasons = None, 3, ["3 keys could not be judged"]
    replace(ledger, figures(run, verdict), "abc2")
    second = chaos_page(first, ledger)
    assert "| verdict | **unknown**: 3 keys could not be judged |" in second
    assert "`abc2`" in second
    assert "abc1" not in second
    assert second.partition("<!--")[0] == page.partition("<!--")[0]
    assert second.rpartition("-->")[2] == page.rpartition("-->")[2]


def test_the_docs_show_the_readers_only_if_the_record_has_them(tmp_path: Path) -> None:
    page, ledger = (ROOT / "docs/evidence/chaos.md").read_text("utf-8"), tmp_path / "live.jsonl"
    run = read_run()
    record = figures(run, judge(run))
    replace(ledger, record, "abc1")
    assert "| bounded reads and reads of mirrors | 60 |" in chaos_page(page, ledger)
    del record["readers"]
    replace(ledger, record, "abc1")
    assert "| all nodes ended with equal digests | yes |\n\n" in chaos_page(page, ledger)


@pytest.mark.parametrize(
    ("error", "code", "shown"),
    [
        (TimeoutError(), 1, "**not valid**: the nodes did not come back in time"),
        (FailedStartError("n1 ended. It logged"), 1, "**not valid**: the nodes did not come back: n1 ended"),
        (NoLeaderError("nobody answers"), 2, "**unknown**: the run broke off: nobody answers"),
    ],
)
def test_an_aborted_run_is_recorded_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception, code: int, shown: str
) -> None:
    async def play(*_: object, **__: object) -> None:
        raise error

    cluster = SimpleNamespace(start=lambda: None, close=lambda: None, endpoints={})
    monkeypatch.setattr(command, "play", play)
    monkeypatch.setattr(command, "_make_cluster", lambda *_: cluster)
    parser = argparse.ArgumentParser()
    command.add_arguments(parser)
    ledger = tmp_path / "live.jsonl"
    options = parser.parse_args(["everything", "--out", str(tmp_path), "--ledger", str(ledger)])
    assert command.run(options) == code
    assert json.loads(ledger.read_text())["scenario"] == "everything"
    page = (ROOT / "docs/evidence/chaos.md").read_text("utf-8")
    assert f"| verdict | {shown} |" in chaos_page(page, ledger)


@pytest.mark.parametrize("error", [TimeoutError(), NoLeaderError("nobody answers"), KeyError("a defect")])
def test_an_aborted_run_keeps_the_logs_and_says_where(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], error: Exception
) -> None:
    async def play(*_: object, **__: object) -> None:
        raise error

    log = tmp_path / "n1"
    log.write_text("last words")
    cluster = SimpleNamespace(
        start=lambda: None,
        close=log.unlink,
        endpoints={"n1": "", "n4": ""},
        logs=lambda name: (tmp_path / name).read_text(),
    )
    monkeypatch.setattr(command, "play", play)
    monkeypatch.setattr(command, "_make_cluster", lambda *_: cluster)
    parser = argparse.ArgumentParser()
    command.add_arguments(parser)
    with suppress(KeyError):
        command.run(parser.parse_args(["overload", "--out", str(tmp_path / "out")]))
    logs = tmp_path / "out" / "logs"
    assert f"its logs are in {logs}\n" in capsys.readouterr().err
    assert (logs / "n1.log").read_text() == "last words"
    assert (logs / "n4.log").read_text().startswith("this log could not be read: ")


@pytest.mark.parametrize("fault", [Stage.restart, Stage.upgrade])
async def test_a_node_that_ends_at_its_start_is_not_taken_for_a_skipped_fault(tmp_path: Path, fault) -> None:
    nodes = LocalCluster(tmp_path, nodes=1, port=0, command=(sys.executable, "-c", "exit(3)"))
    cluster = SimpleNamespace(
        endpoints={"n1": nodes.endpoints[0]}, restart=nodes.restart, upgrade=nodes.restart
    )
    try:
        with pytest.raises(FailedStartError, match="exit code 3"):
            await fault(Stage(cluster, 1, print), "n1")
    finally:
        nodes.stop()
