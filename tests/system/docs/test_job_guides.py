"""Follows the guides on jobs as a reader does: saves their files, and types their commands."""

from __future__ import annotations

import runpy
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftstate
from raftstate.testing import JobDriver
from tests.system.docs.pages import blocks, commands, words_of
from tests.system.docs.programs import TIMEOUT_S, file_of

pytestmark = [pytest.mark.gate, pytest.mark.processes]

URL = "embedded:./state"


def python(*words: str) -> str:
    return subprocess.check_output([sys.executable, *words], text=True, timeout=TIMEOUT_S)


class Shell:
    """Runs the commands of a page. `output` has what they have printed."""

    def __init__(self) -> None:
        self.output = ""
        self._workers: list[subprocess.Popen[str]] = []

    def follow(self, page: str, until: str) -> None:
        for place, line, _ in commands():
            if not (place.startswith(f"docs/models/{page}:") and line.startswith("raftstate")):
                continue
            if line.endswith("&"):
                command = [sys.executable, "-m", *words_of(line)]
                self._workers.append(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            else:
                self.output += python("-m", *words_of(line))
            if line == until:
                return
        pytest.fail(f"{page} lacks the command {until!r}")

    def stop_workers(self) -> None:
        while self._workers:
            worker = self._workers.pop()
            worker.terminate()
            self.output += worker.communicate(timeout=TIMEOUT_S)[0]


@pytest.fixture
def shell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shell]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTSTATE_URL", URL)
    for block in blocks("python"):
        if block.page.startswith("docs/models/") and (name := file_of(block)):
            Path(name).write_text(block.text)
    shell = Shell()
    yield shell
    shell.stop_workers()


def result_of(queue: str, id: str) -> object:
    with raftstate.connect(URL, timeout=TIMEOUT_S) as store:
        job = store.queue(queue).job(id)
        assert job is not None
        return job.result(TIMEOUT_S)


def test_a_worker_runs_the_jobs_of_a_shell_and_of_a_program(shell: Shell) -> None:
    shell.follow("jobs.md", until="raftstate queue show send welcome-ann")
    assert result_of("send", "welcome-ann") == "sent to ann"
    assert python("signup.py") == "sent to eve\n"


def test_a_shell_and_a_program_approve_an_expense(shell: Shell) -> None:
    shell.follow("waits.md", until="raftstate queue show expense trip-7")
    assert result_of("expense", "trip-7") == "paid 120 euros"
    assert python("approve.py") == "paid 80 euros\n"


def test_the_deploy_charges_each_order_once(shell: Shell) -> None:
    shell.follow("deploys.md", until="raftstate queue list")
    assert (result_of("order", "order-1"), result_of("order_v2", "order-2")) == (None, None)
    shell.stop_workers()
    charges = [line.split()[1] for line in shell.output.splitlines() if line.startswith("charged")]
    assert charges == ["100", "250"]

    add_order = runpy.run_path("shop.py")["add_order"]
    with raftstate.connect(URL, timeout=TIMEOUT_S) as store:
        assert [add_order(store, id, 100).queue for id in ("order-1", "order-3")] == ["order", "order_v2"]


@pytest.mark.usefixtures("shell")
def test_the_agent_of_openai_waits_for_its_approval() -> None:
    fakes = pytest.importorskip("agents.testing")
    pytest.importorskip("agents").set_tracing_disabled(True)
    program = runpy.run_path("openai_desk.py")
    call = fakes.function_call("refund", {"cents": 5}, call_id="call_1")
    program["agent"].model = fakes.ScriptedModel([[call], [fakes.assistant_message("Done.")]])
    with raftstate.connect(URL, timeout=TIMEOUT_S) as store:
        job = store.queue(program["reply"]).add("I was charged twice.", owner="ann")
        JobDriver().run(store, program["reply"])
        job.refresh()
        [question] = job.waiting_for
        assert question.topic is not None
        job.send(question.topic, True)
        JobDriver().run(store, program["reply"])
        assert job.result(TIMEOUT_S) == "Done."
