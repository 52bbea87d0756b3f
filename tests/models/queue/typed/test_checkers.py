"""mypy and pyright each find the mistakes in a program of typed jobs and mappings, and nothing else."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import raftstate

pytestmark = [pytest.mark.gate, pytest.mark.processes]
ROOT = Path(raftstate.__file__).parents[1]

PROGRAM = """
import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import timedelta
from typing import assert_type

import raftstate


@dataclass
class Request:
    topic: str


@dataclass
class Hit:
    title: str


@dataclass
class Approval:
    ok: bool


APPROVAL = raftstate.Topic("approval", Approval)
CHOICE: raftstate.Topic[Hit | None] = raftstate.Topic("choice", Hit | None)


async def search(query: str) -> Hit:
    return Hit(query)


async def model(prompt: str) -> AsyncIterator[str]:
    yield prompt


@raftstate.job(retries=5, rate=(8, 1))
async def ask(run: raftstate.AsyncJobContext, prompt: str) -> str:
    return await run.with_options(retries=2).stream("answer", model, prompt)


@raftstate.job
async def nightly(run: raftstate.AsyncJobContext) -> int:
    child = await run.start("ask", ask, "news")
    assert_type(await run.join("all", [child]), list[str])
    assert_type(await run.join("any", [child], first=True), str)
    assert_type(await run.map("many", ask, ["a"]), list[str])
    assert_type(await run.receive(CHOICE), Hit | None)
    assert_type(run.store, raftstate.AsyncClient)
    return await run.step("count", len, "news")


@raftstate.job(keep=timedelta(days=90))
async def research(run: raftstate.AsyncJobContext, request: Request) -> list[Hit]:
    plan = await run.call("plan", ask, request.topic)
    hits = await asyncio.gather(*(run.step(f"search {word}", search, word) for word in plan.split()))
    approval = await run.receive(APPROVAL, timeout=timedelta(days=2), default=None)
    await run.call("a", ask, request)  # wrong
    await run.map("b", ask, [1, 2])  # wrong
    await run.step("c", search, 7)  # wrong
    print(hits[0].rank)  # wrong
    print(approval.ok)  # wrong
    await run.slep("d", 1)  # wrong
    return hits if approval and approval.ok else []


async def web(store: raftstate.AsyncClient) -> None:
    job = await store.queue(research).add(Request("bees"), owner="ann")
    await job.send(APPROVAL, Approval(True))
    released: raftstate.AsyncQueue = store.queue("mail", retries=3)
    await released.add({"to": "ann"})
    await store.work(research, ask, tasks=50)
    assert_type(await (await store.queue(nightly).add()).result(), int)
    async for event in job.events():
        assert_type(event.source, str)
    await store.queue(research).add("bees")  # wrong
    await job.send(APPROVAL, True)  # wrong
    print((await job.result()).title)  # wrong
    print(job.data.user)  # wrong
    await store.work(search)  # wrong
    await store.queue(ask).add(Request("bees"))  # wrong


async def settings(store: raftstate.AsyncClient) -> None:
    hits = store.mapping("hits/", Hit)
    assert_type(await hits.get("a"), Hit | None)
    assert_type(await hits.update("a", lambda hit: Hit(hit.title), default=Hit("")), Hit)
    async for _, hit in hits.items():
        assert_type(hit, Hit)
    async with hits.mirror() as live:
        assert_type(live["a"].title, str)
    assert_type(await store.mapping("words/", list[str]).get("a", 0), list[str] | int)
    await store.mapping("either/", Hit | None).put("a", None)
    await hits.put("a", Request("bees"))  # wrong
    await hits.update("a", lambda hit: Hit(hit.topic))  # wrong
"""


@pytest.fixture
def programs(tmp_path):
    """Write the program in both forms, and the example. Return the files and lines that are wrong."""
    for_threads = re.sub(r"asyncio\.gather\(\*(.*)\)", r"list\1", PROGRAM).replace("tasks=", "threads=")
    for_threads = re.sub(r"async |await |Async|import asyncio", "", for_threads)
    wrong = set()
    for name, text in {"with_asyncio.py": PROGRAM, "with_threads.py": for_threads}.items():
        (tmp_path / name).write_text(text)
        wrong |= {(name, at) for at, line in enumerate(text.splitlines(), 1) if line.endswith("# wrong")}
    for name in ("agent.py", "flow.py", "web.py"):
        shutil.copy(ROOT / "examples" / "research_agent" / name, tmp_path)
    assert len(wrong) == 2 * 14
    return wrong


def output_of(folder, *arguments):
    environment = os.environ | {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}  # or it would look for a newer version
    command = [sys.executable, "-m", *arguments]
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, check=False
    ).stdout


def test_mypy(programs, tmp_path):
    (tmp_path / "mypy.ini").write_text(f"[mypy]\nmypy_path = {ROOT}\nfollow_imports_for_stubs = True\n")
    told = output_of(tmp_path, "mypy", "--strict", "--follow-imports=silent", ".")
    assert {(name, int(at)) for name, at in re.findall(r"^(.+?):(\d+): error", told, re.M)} == programs, told


@pytest.mark.slow
def test_pyright(programs, tmp_path):
    pytest.importorskip("pyright", reason="pip install 'pyright[nodejs]'")
    (tmp_path / "pyrightconfig.json").write_text(json.dumps({"extraPaths": [str(ROOT)]}))
    told = output_of(tmp_path, "pyright", "--pythonpath", sys.executable, "--outputjson")
    found = json.loads(told)["generalDiagnostics"]
    assert {(Path(each["file"]).name, each["range"]["start"]["line"] + 1) for each in found} == programs, told
