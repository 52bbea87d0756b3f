"""examples/agent_desk, as its README runs it."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

import raftstate
from raftstate.supervisor import free_ports
from tests.system.docs.pages import EXAMPLES
from tests.ui.browser import MISSING, chromium
from tests.ui.serving import listens

EXAMPLE = EXAMPLES / "agent_desk"
FRAMEWORKS = "with_pydantic_ai", "with_openai_agents"
DRAFT = "Let me look.\n\nI will ask for a credit."
ANSWER = "Answer 1: credited 19.90. Is there anything else that I can do for you today?"


@pytest.fixture
def frameworks() -> None:
    pytest.importorskip("pydantic_ai", reason="pip install '.[pydantic-ai]'")
    pytest.importorskip("agents", reason="pip install '.[openai-agents]'")


def run(*arguments: str) -> str:
    command = [sys.executable, "-B", "-m", *arguments]
    environment = os.environ | {"MYPYPATH": str(Path(raftstate.__file__).parents[1])}
    ended = subprocess.run(command, cwd=EXAMPLE, env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_the_application_has_at_most_100_lines(framework: str) -> None:
    text = "".join((EXAMPLE / f"{name}.py").read_text() for name in (framework, "billing", "web"))
    assert sum(map(bool, text.splitlines())) <= 100


@pytest.mark.slow
@pytest.mark.processes
def test_its_own_tests_pass(tmp_path: Path, frameworks: None) -> None:
    assert "6 passed" in run("pytest", "-p", "no:cacheprovider", f"--basetemp={tmp_path}")


@pytest.mark.prove
@pytest.mark.processes
def test_mypy_and_pyright_pass_it(tmp_path: Path, frameworks: None) -> None:
    """In strict mode, mypy refuses a job that returns an output of unknown type."""
    files = [f"{name}.py" for name in (*FRAMEWORKS, "billing", "web")]
    options = "--strict", "--config-file=", "--follow-imports=silent", f"--cache-dir={tmp_path}"
    assert "no issues found in 4" in run("mypy", *options, *files)
    project = tmp_path / "pyrightconfig.json"
    project.write_text(f'{{"extraPaths": ["{EXAMPLE}", "{EXAMPLE.parents[1]}"]}}')
    assert "0 errors" in run("pyright", "--pythonpath", sys.executable, "--project", str(project), *files)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.skipif(bool(MISSING), reason="needs Debian's chromium and chromium-driver")
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_browser_ends_with_the_whole_answer_once(tmp_path: Path, frameworks: None, framework: str) -> None:
    [port], calls = free_ports(1), tmp_path / "calls"
    url = f"http://127.0.0.1:{port}"
    with ExitStack() as stack:
        output = stack.enter_context(calls.open("a"))

        def start(*arguments: str, pace: str = "0") -> subprocess.Popen[bytes]:
            command = [sys.executable, "-B", "-m", *arguments]
            environment = os.environ | {"RAFTSTATE_URL": f"sqlite:///{tmp_path / 'state.db'}", "PACE": pace}
            process = stack.enter_context(
                subprocess.Popen(command, cwd=EXAMPLE, env=environment, stdout=output)
            )
            stack.callback(process.kill)
            return process

        def draft() -> str:
            return browser.driver.execute_script("return document.getElementById('draft').textContent")

        work = "raftstate", "queue", "work", framework
        start("uvicorn", "web:app", "--port", str(port), "--log-level", "warning")
        worker = start(*work)
        browser = stack.enter_context(chromium(tmp_path))
        client = stack.enter_context(httpx.Client(base_url=url, trust_env=False, timeout=60))
        browser.until(lambda: listens(port), "the server does not listen")
        browser.open(url)
        browser.click("Send")
        browser.until(lambda: client.get("/approvals").json(), "nobody is asked")
        browser.driver.refresh()
        browser.until(lambda: draft() == DRAFT, "the draft has not survived the approval")
        worker.terminate()
        worker.wait()

        worker = start(*work, pace="2")  # so slow that the reload and the kill come in mid-answer
        [(id, [topic])] = client.get("/approvals").json().items()
        client.post(f"/approvals/{id}", params={"topic": topic, "ok": True}).raise_for_status()
        browser.until(lambda: draft().startswith(f"{DRAFT}\n\nAnswer"), "the answer does not begin")
        browser.driver.refresh()
        browser.until(lambda: draft().startswith(f"{DRAFT}\n\nAnswer"), "the reload has lost the draft")
        worker.kill()
        worker.wait()
        start(*work)
        for _ in range(2):
            browser.sees(f"assistant: {ANSWER}")
            shown = [line for line in browser.text("#log").splitlines() if line]
            assert (shown, draft()) == (["user: I was charged twice", f"assistant: {ANSWER}"], "")
            browser.driver.refresh()
    effects = Counter(line.partition(":")[0] for line in calls.read_text().splitlines())
    assert effects == {"model": 4, "invoices": 1, "credit": 1}
