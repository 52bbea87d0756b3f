"""`restore --into` brings things back whole, and leaves alone what has moved on."""

from __future__ import annotations

import asyncio
import json
import random
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.admin.backup.restore_things import ThingRestorer
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from raftstate.models.base.tuples import pack
from raftstate.models.things.things import Things
from raftstate.testing import JobDriver
from tests.models.memory_store import MemoryStore
from tests.models.queue import orders
from tests.support.commands import Run

gate = pytest.mark.gate
OWNERS = {"a": "ann", "b": "bob", "c": None}


class Site:
    """A store and its backup."""

    def __init__(self, folder: Path, run: Run) -> None:
        self.url, self.backup, self.run = f"embedded:{folder / 'state'}", folder / "backup", run
        self.store = raftstate.connect(self.url, timeout=60)

    def back_up(self) -> None:
        assert self.run("backup", self.backup, "--url", self.url, "--timeout", 60).code == 0

    def restore(self, *options: str, code: int = 0) -> dict[str, Any]:
        done = self.run("restore", self.backup, "--into", self.url, "--json", "--timeout", 60, *options)
        assert done.code == code, done.err
        return json.loads(done.out)

    def said(self, name: str) -> list[Any]:
        return [each.content for each in self.store.conversation(name).messages()]

    def rows(self) -> dict[bytes, bytes]:
        return {row.key: row.value for row in self.store.scan() if b"index\0" not in row.key}

    def repair(self) -> list[str]:
        async def repair() -> list[str]:
            async with raftstate.connect_async(self.url, timeout=60) as client:
                broken = await Things(client).broken()
                await Things(client).repair_lists()
                return sorted(map(str, broken))

        return asyncio.run(repair())

    def run_jobs(self) -> list[str]:
        ran = []
        JobDriver().run({self.store.queue("q"): lambda job: ran.append(job.id)})
        return ran


@pytest.fixture
def site(
    request: pytest.FixtureRequest, tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Site]:
    if getattr(request, "param", "") == "encrypted":
        monkeypatch.setenv(KEYS_VARIABLE, new_master_key("k"))
    site = Site(tmp_path, run)
    with site.store:
        yield site


def work(site: Site, draw: random.Random, steps: int) -> None:
    store, queue = site.store, site.store.queue("q")
    for _ in range(steps):
        name, text, deletes = draw.choice("abc"), f"t{draw.getrandbits(40)}", draw.random() < 0.3
        owner = OWNERS[name]
        match draw.choice(
            ["job", "job", "job", "end", "chat", "chat", "agent", "file", "memory", "workflow"]
        ):
            case "job":
                queue.add(
                    text * draw.choice([1, 200]), id=text, group=draw.choice([name, name, None]), owner=owner
                )
            case "end" if deletes:
                site.run_jobs()
            case "end":
                for id in sorted(each.id for each in queue.jobs()):
                    if draw.random() < 0.4:
                        queue.job(id).delete()
            case "chat" if deletes:
                store.conversation(name).delete()
            case "chat":
                chat = store.conversation(name, owner=owner)
                question = next((each.id for each in chat.pending()), None)
                chat.append(text, pending=question is None, answers=question)
            case "agent" if deletes:
                store.agent(name).delete()
            case "agent":
                store.agent(name, states={"on": {"go": "on"}}, owner=owner).send("go", {"text": text})
            case "file" if deletes:
                with suppress(FileNotFoundError):
                    store.delete_file(name)
            case "file":
                with store.file(name, draw.choice("wa"), owner=owner) as file:
                    file.write(text)
            case "memory" if deletes:
                store.memory(owner or "ann").delete()
            case "memory":
                store.memory(owner or "ann").add(text)
            case "workflow" if deletes:
                store.workflow(name).delete()
            case "workflow":
                with store.workflow(name, owner=owner).claim(ttl=600) as flow:
                    flow.step(text, str, text)
                    flow.checkpoint(text, events=[{"type": text}])


def seen(site: Site) -> dict[str, tuple[Any, ...]]:
    """Return the owner and the content of each thing that the public lists name."""
    store, found = site.store, dict[str, tuple[Any, ...]]()
    for job in store.queue("q").jobs():
        found[f"job:q:{job.id}"] = job.owner, job.status, job.data
    for name in store.conversations():
        pending = [each.content for each in store.conversation(name).pending()]
        found[f"conversation:{name}"] = OWNERS[name], site.said(name), pending
    for agent in store.agents():
        found[f"agent:{agent.name}"] = OWNERS[agent.name], [each.sent for each in agent.history()]
    for info in store.files():
        with store.file(info.name) as file:
            found[f"file:{info.name}"] = info.owner, file.read()
    for name in store.workflows():
        flow = store.workflow(name)
        history = [each.name for each in flow.steps()], [each.type for each in flow.events.list()]
        found[f"workflow:{name}"] = OWNERS[name], flow.restore().state, history
    for name, owner in (("a", "ann"), ("b", "bob")):
        if texts := [each.text for each in store.memory(owner).recent()]:
            found[f"memory:{owner}"] = owner, texts
        assert len([*store.recent_conversations(owner)]) == (f"conversation:{name}" in found)
        assert len([*store.workflows(owner=owner)]) == (f"workflow:{name}" in found)
    return found


@pytest.mark.parametrize(
    ("seed", "site"),
    [
        pytest.param(
            seed,
            "encrypted" if seed % 5 in (1, 3) else "plain",
            marks=gate if seed < 6 else pytest.mark.prove,
        )
        for seed in range(120)
    ],
    indirect=["site"],
)
def test_after_random_work_and_any_restore_lists_agree_and_jobs_run(site: Site, seed: int) -> None:
    draw = random.Random(seed)
    work(site, draw, 40)
    site.back_up()
    then = seen(site)
    work(site, draw, 40)
    now = seen(site)
    names = draw.sample(sorted(then), len(then) // 2)
    options, chosen = [
        (["--prefix", ""], then),
        (["--owner", "ann"], {name: each for name, each in then.items() if each[0] == "ann"}),
        ([f"--only={name}" for name in names], {name: then[name] for name in names}),
    ][seed % 3]
    overwrites = seed % 6 >= 3
    site.restore(*options, *["--overwrite"] * overwrites, code=0 if chosen else 1)
    expected = now | chosen if overwrites else chosen | now
    assert seen(site) == expected
    rows = site.rows()
    assert (site.repair(), site.rows()) == ([], rows)
    for name, owner in OWNERS.items():
        site.store.queue("q").add(id=name, group=name, owner=owner)
    waiting = [name.removeprefix("job:q:") for name, each in expected.items() if each[1] == "waiting"]
    assert sorted(site.run_jobs()) == sorted([*waiting, *OWNERS])
    work(site, draw, 15)
    assert site.repair() == []


@pytest.mark.slow
@gate
@pytest.mark.parametrize("site", ["plain", "encrypted"], indirect=True)
def test_lost_lists_are_rebuilt_and_lost_rows_are_named(site: Site) -> None:
    work(site, random.Random(1), 60)
    before = seen(site)
    words = [
        pack((each,))
        for each in (
            "waiting",
            "owner",
            "waiting turn",
            "group",
            "ended",
            "by",
            "name",
            "newest",
            "id",
            "reads",
            "conversation of",
            "conversation recent",
        )
    ]
    for key in site.rows():
        if any(word in key for word in words):
            site.store.delete(key)
    assert (site.repair(), seen(site)) == ([], before)
    site.run_jobs()
    for id in "78":
        site.store.queue("q").add(id=id, group="g")
    site.store.delete(pack(("queue", "q", "record", "7")))
    assert (site.repair(), site.run_jobs()) == (["job 7 of queue q"], ["8"])


@pytest.mark.slow
@gate
def test_jobs_return_behind_their_group_in_their_order(site: Site) -> None:
    queue = site.store.queue("q")
    jobs = [queue.add(id=id, group="g") for id in "zam"]
    site.back_up()
    for job in jobs:
        job.delete()
    queue.add(id="new", group="g")
    told = site.restore("--prefix", "")
    assert (told["things_written"], site.run_jobs()) == (3, ["new", "z", "a", "m"])


@pytest.mark.slow
@gate
def test_a_job_that_was_running_runs_again_though_its_worker_lives(site: Site) -> None:
    queue, runs = site.store.queue("q"), []
    has_begun, may_end = threading.Event(), threading.Event()

    def run(job: Any) -> None:
        has_begun.set()
        may_end.wait(120)
        runs.append(job.id)

    with queue.worker(run, ttl=600):
        job = queue.add(id="7", group="g")
        assert has_begun.wait(60)
        site.back_up()
        may_end.set()
        job.result(timeout=60)
        site.restore("--only", "job:q:7", "--overwrite")
        queue.job("7").result(timeout=60)
    assert runs == ["7", "7"]


@gate
@pytest.mark.parametrize("child", ["done", "deleted"])
def test_a_restored_parent_gets_the_result_of_its_child(site: Site, child: str) -> None:
    queue, packing = site.store.queue("orders"), site.store.queue("packing")
    queue.add({"items": ["pen"]}, id="7").send("approval", True)
    JobDriver().run({queue: orders.order}, skip=0)
    site.back_up()
    JobDriver().run({queue: orders.order, packing: orders.pack})
    for job in [queue.job("7"), *(packing.jobs() if child == "deleted" else ())]:
        job.delete()
    site.restore("--only", "job:orders:7")
    JobDriver().run({queue: orders.order, packing: orders.pack})
    assert queue.job("7").result(0) == "a box with a pen"


@pytest.mark.slow
@gate
def test_what_cannot_come_back_is_named_and_the_rest_does(site: Site) -> None:
    chats = {name: site.store.conversation(name) for name in ("forked", "torn", "whole")}
    for name, chat in chats.items():
        chat.append(1, id=name)
    site.store.delete(next(key for key in site.rows() if b"entry" in key and b"torn" in key))
    site.back_up()
    chats["forked"].append(2)
    chats["forked"].fork("fork", after=2)
    for chat in chats.values():
        chat.delete()
    told = site.restore(*(f"--only=conversation:{name}" for name in (*chats, "typo")), code=1)
    assert sorted(told["failed"]) == [
        "conversation forked: a fork was made of a later message; delete the fork, or"
        " restore a later revision",
        "conversation torn: message 1 is missing",
        "conversation typo: not found at this revision",
    ]
    assert {name: site.said(name) for name in site.store.conversations()} == {"fork": [1, 2], "whole": [1]}


@pytest.mark.slow
@gate
def test_a_fork_comes_back_without_its_parent_and_then_with_it(site: Site) -> None:
    chat = site.store.conversation("parent")
    chat.append(1)
    fork = chat.fork("fork", after=1)
    chat.append(2)
    fork.append(3)
    site.back_up()
    chat.delete()
    fork.delete()
    site.restore("--only", "conversation:fork")
    assert (site.said("parent"), site.said("fork")) == ([], [1, 3])
    site.restore("--prefix", "", "--overwrite")
    assert (site.said("parent"), site.said("fork")) == ([1, 2], [1, 3])


@pytest.mark.slow
@gate
@pytest.mark.parametrize("name", ["conversation:c", "workflow:c"])
def test_an_interrupted_restore_is_finished_by_the_next(
    site: Site, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    chat, flow = site.store.conversation("c"), site.store.workflow("c")
    for number in range(3):
        chat.append(random.Random(number).randbytes(600_000))
        flow.checkpoint(number, events=[{"type": "saved"}])
    site.back_up()
    before, write, calls = seen(site)[name], ThingRestorer._write, []
    chat.delete()
    flow.delete()

    async def write_all_but_the_last(*arguments: Any) -> None:
        calls.append(arguments)
        if len(calls) == 3:
            raise raftstate.DeadlineError("the store is gone")
        await write(*arguments)

    monkeypatch.setattr(ThingRestorer, "_write", write_all_but_the_last)
    assert site.run("restore", site.backup, "--into", site.url, "--only", name, "--timeout", 60).code != 0
    assert site.said("c") == []
    assert [site.restore("--only", name)["things_written"] for _ in range(2)] == [1, 0]
    assert seen(site) == {name: before}


@gate
@pytest.mark.parametrize("site", ["encrypted"], indirect=True)
def test_an_encrypted_store_moves_or_the_command_fails(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def move(target: Site) -> Any:
        return site.run("restore", site.url, "--into", target.url, "--prefix", "", "--timeout", 60)

    work(site, random.Random(0), 30)
    opened, new, keyless = (Site(tmp_path / name, site.run) for name in ("opened", "new", "keyless"))
    with opened.store, new.store, keyless.store:
        opened.store.get("this gives it keys of its own")
        refused = move(opened)
        assert (refused.code, opened.rows()) == (1, {})
        assert "lacks the encryption keys" in str(refused.err)
        assert (move(new).code, seen(new)) == (0, seen(site))
        monkeypatch.delenv(KEYS_VARIABLE)
        assert (move(keyless).code, move(keyless).code, seen(keyless)) == (0, 0, seen(site))
        keyless.store.conversation("c").append("moves on")
        before = seen(keyless)
        assert (move(keyless).code, seen(keyless)) == (0, before)


@pytest.mark.slow
@gate
@pytest.mark.parametrize("site", ["encrypted"], indirect=True)
def test_deleted_things_come_back_without_master_keys(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    store, queue = site.store, site.store.queue("q")
    for name in "ab":
        store.conversation(name, owner=OWNERS[name]).append(name)
        queue.add(name, id=name)
        with store.file(name, "w") as file:
            file.write(name)
    site.back_up()
    store.conversation("b").append("moves on")
    queue.add("c", id="c")
    before = seen(site)
    store.conversation("a").delete()
    queue.job("a").delete()
    store.delete_file("a")
    monkeypatch.delenv(KEYS_VARIABLE)
    assert site.restore("--prefix", "\x07conversation")["things_written"] == 1
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("of-another-store"))
    assert site.restore("--prefix", "")["things_written"] == 2
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("k"))
    assert KEYS_VARIABLE in site.restore("--prefix", "", "--overwrite", code=1)["failed"][0]
    assert seen(site) == before
    assert sorted(site.run_jobs()) == ["a", "b", "c"]


@pytest.mark.slow
@gate
@pytest.mark.parametrize("site", ["encrypted"], indirect=True)
@pytest.mark.parametrize("seed", range(6))
def test_a_restore_without_master_keys_does_no_harm(
    site: Site, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    draw = random.Random(seed)
    work(site, draw, 30)
    site.back_up()
    then = seen(site)
    work(site, draw, 25)
    now = seen(site)
    with monkeypatch.context() as patched:
        patched.delenv(KEYS_VARIABLE)
        done = site.run("restore", site.backup, "--into", site.url, "--prefix", "", "--json", "--timeout", 60)
    after, failed, rows = seen(site), json.loads(done.out)["failed"], site.rows()
    assert after == {name: each for name, each in then.items() if name in after} | now
    assert (len(then.keys() - after.keys()), done.code) == (len(failed), bool(failed))
    assert (site.repair(), site.rows().keys()) == ([], rows.keys())
    site.run_jobs()
    assert {job.status for job in site.store.queue("q").jobs()} <= {"done"}


@pytest.mark.slow
@gate
def test_deleted_memories_come_back_also_if_they_were_learned(site: Site) -> None:
    memory, chat = site.store.memory("ann"), site.store.conversation("c")
    chat.append("I like tea")
    memory.learn_from(chat, lambda _: ["likes tea"])
    site.back_up()
    memory.delete()
    assert memory.search("tea") == []
    site.restore("--only", "memory:ann")
    assert [each.text for each in memory.search("tea")] == ["likes tea"]


def test_a_queue_and_an_id_may_have_colons() -> None:
    things = Things(MemoryStore())
    assert str(things.named("job:a:b:c")) == "job b:c of queue a"
    assert str(things.named(r"job:a\:b:c")) == "job c of queue a:b"


@gate
@pytest.mark.parametrize("site", ["plain", "encrypted"], indirect=True)
def test_a_restored_workflow_has_the_keys_of_its_life(site: Site) -> None:
    def key_of(name: str) -> list[str]:
        keys = []
        with pytest.raises(ZeroDivisionError), site.store.workflow(name).claim() as run:
            run.step("pay", lambda: keys.append(raftstate.idempotency_key()) or 1 / 0)
        return keys

    key_of("second")
    site.store.workflow("second").delete()
    keys = {name: key_of(name) for name in ("first", "second")}
    site.back_up()
    for name in keys:
        site.store.workflow(name).delete()
    site.restore(*(f"--only=workflow:{name}" for name in keys))
    assert {name: key_of(name) for name in keys} == keys
