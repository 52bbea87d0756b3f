"""examples/research_agent, as its README runs it."""

from __future__ import annotations

import ast
import json
import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from raftstate.supervisor import free_ports
from tests.system.docs.pages import EXAMPLES
from tests.ui.browser import MISSING, chromium
from tests.ui.serving import listens

EXAMPLE = EXAMPLES / "research_agent"
ANSWER = " ".join(f"w{number}" for number in range(30))


def test_the_application_has_at_most_75_lines_of_code() -> None:
    count = 0
    for name in ("flow.py", "web.py"):
        text = (EXAMPLE / name).read_text()
        after_docstring = text.splitlines()[ast.parse(text).body[0].end_lineno :]
        count += sum(bool(line.strip()) and not line.strip().startswith("#") for line in after_docstring)
    assert count <= 75


@pytest.mark.gate
@pytest.mark.processes
def test_its_own_tests_pass(tmp_path: Path) -> None:
    options = ["-p", "no:cacheprovider", f"--basetemp={tmp_path}"]
    command = [sys.executable, "-B", "-m", "pytest", *options]
    ended = subprocess.run(command, cwd=EXAMPLE, capture_output=True, text=True, check=False)
    assert "2 passed" in ended.stdout, ended.stdout


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.skipif(bool(MISSING), reason="needs Debian's chromium and chromium-driver")
def test_a_browser_shows_each_answer_once_although_worker_and_server_are_killed(tmp_path: Path) -> None:
    [port], calls, spans = free_ports(1), tmp_path / "calls", tmp_path / "spans"
    url = f"http://127.0.0.1:{port}"
    settings = {"RAFTSTATE_URL": f"embedded:{tmp_path / 'state'}", "SPANS": str(spans)}
    with ExitStack() as stack:
        output = stack.enter_context(calls.open("a"))

        def start(*arguments: str, pace: str = "0.01") -> subprocess.Popen[bytes]:
            command, environment = (
                [sys.executable, "-B", "-m", *arguments],
                os.environ | settings | {"PACE": pace},
            )
            process = stack.enter_context(
                subprocess.Popen(command, cwd=EXAMPLE, env=environment, stdout=output)
            )
            stack.callback(process.kill)
            return process

        def shown() -> list[str]:
            return [line.strip() for line in browser.text("#log").splitlines() if line]

        serve = "uvicorn", "web:app", "--port", str(port), "--log-level", "warning"
        work = "raftstate", "queue", "work", "flow"
        server, worker = start(*serve), start(*work)
        browser = stack.enter_context(chromium(tmp_path))
        browser.until(lambda: listens(port), "the server does not listen")
        browser.open(url)
        browser.click("Start")
        browser.sees("Report on bees w0?")
        worker.terminate()
        worker.wait()

        worker = start(*work, pace="2")  # so slow that the kill comes in mid-answer
        browser.click("Yes")
        browser.until(lambda: shown()[-1].startswith("w0") and len(shown()) == 5, "the report does not begin")
        for process in (worker, server):
            process.kill()
            process.wait()
        assert shown()[-1] != ANSWER
        start(*serve), start(*work)
        whole = ["planning", ANSWER, "searching", "writing", ANSWER, "end: done"]
        browser.sees("end: done")
        assert shown() == whole
        browser.driver.refresh()
        browser.sees("end: done")
        assert (shown(), browser.find("#question").is_displayed()) == (whole, False)

        with httpx.Client(base_url=url, trust_env=False, timeout=60) as client:
            [run] = client.get("/runs", params={"user": "ann"}).json()
            assert client.get(f"/runs/{run['id']}").json() == {"text": f"{ANSWER} ", "approved": True}
    searches = {f"search: bees w{number}": 1 for number in range(5)}
    assert Counter(calls.read_text().splitlines()) == {
        "model: plan bees": 1,
        **searches,
        "model: report bees w0": 2,
    }
    traces = {
        each["name"]: each["context"]["trace_id"] for each in map(json.loads, spans.read_text().splitlines())
    }
    assert traces["POST /runs"] == traces["step search"] == traces["step model"]
