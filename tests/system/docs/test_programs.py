"""Runs the Python code in README.md and docs/ unchanged, and the quickstart's commands.

If a comment after an expression is a Python value, the expression must have that value. A comment after
`print(...)` must be the printed line. Each program has at least one such comment.
"""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import raftstate
from raftstate import Client, connect, testing
from raftstate.cli import main
from raftstate.client.connection.url import URL_DEFAULT
from raftstate.config.sources import load_settings
from raftstate.supervisor import LocalCluster
from tests.system.docs.pages import Block, blocks, commands, words_of
from tests.system.docs.programs import PROGRAMS, TIMEOUT_S, checked, file_of, id_of, needs_a_framework

GOES_ON = {"dev", "serve"}
"""These commands run until they are interrupted. tests/cli and tests/system/processes run them."""
POSTGRES_URL = "postgresql://app@db/app"

raftstate_url = testing.raftstate_url
raftstate_store = testing.raftstate_store


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("docs"), nodes=3, port=0) as cluster:
        cluster.wait_for_leader()
        yield cluster


@pytest.fixture
def url(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the URL of the cluster after deleting all keys. Programs without a URL use it, too."""
    with connect(cluster.url, timeout=TIMEOUT_S) as store:
        store.delete("", prefix=True)
    monkeypatch.setenv("RAFTSTATE_URL", cluster.url)
    return cluster.url


def test_no_program_is_overlooked() -> None:
    """A page that is not found, or a block without its language, would silently lose its test."""
    assert len(PROGRAMS) >= 49


@pytest.mark.processes
@pytest.mark.parametrize("program", PROGRAMS, ids=id_of)
def test_a_program_gives_the_values_in_its_comments(
    program: Block,
    request: pytest.FixtureRequest,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    if needs_a_framework(program):
        try:
            exec("\n".join(re.findall(r"^from [\w.]+ import .*", program.text, re.MULTILINE)), {})
        except ModuleNotFoundError as error:
            if (error.name or "").startswith("raftstate"):
                raise
            pytest.skip("its framework is not installed")
    monkeypatch.chdir(tmp_path)
    for name in ("connect", "connect_async"):  # a busy machine may need longer than the default timeout
        monkeypatch.setattr(raftstate, name, partial(getattr(raftstate, name), timeout=TIMEOUT_S))
    if "set_tracer_provider" in program.text:  # it can be set only once, and would trace all later tests
        monkeypatch.setattr("opentelemetry.trace._TRACER_PROVIDER", None)
        monkeypatch.setattr("opentelemetry.trace._TRACER_PROVIDER_SET_ONCE._done", False)
    # Only a program that is about a cluster gets one.
    text = program.text
    if POSTGRES_URL in text:
        text = text.replace(POSTGRES_URL, request.getfixturevalue("postgres").database_url)
    elif "embedded:" not in text and "sqlite:///" not in text:
        text = text.replace(URL_DEFAULT, request.getfixturevalue("url"))
    code, printed, comments = checked(text)
    exec(compile(code, program.id, "exec", dont_inherit=True), {"__name__": "__main__"})
    output = capsys.readouterr()
    assert (output.out.splitlines(), output.err) == (printed, "")
    assert comments or "assert " in program.text, (
        "the program needs a comment or an assertion with its result"
    )


@pytest.mark.gate
def test_the_programs_on_conversations_can_share_a_store_and_run_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    programs = [
        each for each in PROGRAMS if "store.conversation(" in each.text and not needs_a_framework(each)
    ]
    assert len(programs) > 1
    for program in programs * 2:
        exec(
            compile(checked(program.text)[0], program.id, "exec", dont_inherit=True), {"__name__": "__main__"}
        )


def test_the_shown_fixtures_and_test_work(raftstate_store: Client) -> None:
    files = {name: block.text for block in blocks("python") if (name := file_of(block))}
    assert set(files) == {
        *("conftest.py", "models.py", "test_jobs.py"),
        *("settings.py", "task_settings.py"),  # test_web_django.py uses the settings
        # test_job_guides.py runs these.
        *("approve.py", "expenses.py", "openai_desk.py", "shop.py", "signup.py", "tasks.py"),
    }
    conftest: dict[str, Any] = {}
    exec(files["conftest.py"], conftest)
    assert conftest["pytest_plugins"] == [testing.__name__]
    test_jobs: dict[str, Any] = {}
    exec(files["test_jobs.py"], test_jobs)
    test_jobs["test_a_job_is_queued"](raftstate_store)


def test_the_recipe_for_a_real_model_gives_each_text_its_prefix(
    raftstate_store: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    encoded, models = set(), {}

    def encode(texts: list[str], prompt: str) -> list[list[int]]:
        encoded.update(prompt + text for text in texts)
        return [[1] for _ in texts]

    # The real package would download a model.
    package = SimpleNamespace(SentenceTransformer=lambda _: SimpleNamespace(encode=encode))
    monkeypatch.setitem(sys.modules, "sentence_transformers", package)
    exec(next(block.text for block in blocks("python") if file_of(block) == "models.py"), models)
    memory = models["memory_of"](raftstate_store, "ann")
    memory.add("likes tea")
    assert [each.text for each in memory.search("drink")] == ["likes tea"]
    assert encoded == {"passage: likes tea", "query: drink"}


LEAST_SETTINGS = """
name = "n1"
data_dir = "data"
[cluster]
cluster_id = 5
members = [{ id = 1, name = "n1", peer_address = "127.0.0.1:7101", client_address = "127.0.0.1:7001" }]
"""


@pytest.mark.parametrize("block", blocks("toml"), ids=lambda block: block.id)
def test_the_shown_settings_are_valid(block: Block, tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    # Some blocks show only a few settings, so the required ones are added.
    file.write_text(block.text if "[cluster]" in block.text else block.text + LEAST_SETTINGS)
    assert load_settings(file).name == "n1"


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.usefixtures("url")
def test_the_commands_of_the_quickstart_give_the_shown_output(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """Run the commands in order, and kill the leader where the page does."""
    ran = []
    for place, line, shown in commands():
        program, *words = words_of(line)
        if not place.startswith("docs/quickstart.md") or program == "pip" or words[0] in GOES_ON:
            continue
        if program == "kill":
            cluster.kill(cluster.wait_for_leader())
        elif line.endswith("&"):
            command = [sys.executable, "-m", "raftstate", *words]
            watch = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
            assert watch.stderr is not None
            assert watch.stderr.readline() == "raftstate: watching; interrupt to stop\n"
        else:
            monkeypatch.setattr(sys, "argv", [program, *words])
            with pytest.raises(SystemExit) as ended:
                main()
            output = capfd.readouterr()
            assert (ended.value.code, output.err) == (0, ""), line
            assert not shown or output.out.strip() == shown.strip(), line
            ran.append(words[0])
    with watch:
        watch.send_signal(signal.SIGINT)
        seen, _ = watch.communicate()
    assert ran == ["put", "status", "get", "txn", "lock"]
    assert [line.split("\t")[1:] for line in seen.splitlines()] == [["put", "jobs/42", "running"]]
