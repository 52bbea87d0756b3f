"""`restore --into` brings objects back whole, and leaves alone what has moved on."""

from __future__ import annotations

import json
import random
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.admin.backup.into.restore_objects import ObjectRestorer
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from raftstate.models.base.tuples import pack
from raftstate.models.objects.registry import Objects
from raftstate.testing import JobDriver
from tests.admin.backup.random_work import OWNERS, Site, seen, work
from tests.models.memory_store import MemoryStore
from tests.models.queue import orders
from tests.support.commands import Run

gate = pytest.mark.gate


@pytest.fixture
def site(
    request: pytest.FixtureRequest, tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Site]:
    if getattr(request, "param", "") == "encrypted":
        monkeypatch.setenv(KEYS_VARIABLE, new_master_key("k"))
    site = Site(tmp_path, run)
    with site.store:
        yield site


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
    finished = work(site, draw, 40)
    now = seen(site)
    then |= {name: (each[0], "dead", each[2]) for name, each in then.items() if name in finished}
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
def test_a_job_that_was_running_can_be_retried_though_its_worker_lives(site: Site) -> None:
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
        assert site.restore("--only", "job:q:7", "--overwrite")["jobs_stopped"] == 1
        queue.job("7").retry()
        queue.job("7").result(timeout=60)
    assert runs == ["7", "7"]


@gate
@pytest.mark.parametrize("child", ["done", "deleted"])
def test_a_restored_parent_gets_the_result_of_its_child(site: Site, child: str) -> None:
    queue, packing = site.store.queue("orders"), site.store.queue("packing")
    queue.add({"items": ["pen"]}, id="7").send("approval", True)
    JobDriver().run({queue: orders.order}, skip=0)
    site.back_up()
    if child == "done":
        JobDriver().run({packing: orders.pack})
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
    before, write, calls = seen(site)[name], ObjectRestorer._write, []
    chat.delete()
    flow.delete()

    async def write_all_but_the_last(*arguments: Any) -> None:
        calls.append(arguments)
        if len(calls) == 3:
            raise raftstate.DeadlineError("the store is gone")
        await write(*arguments)

    monkeypatch.setattr(ObjectRestorer, "_write", write_all_but_the_last)
    assert site.run("restore", site.backup, "--into", site.url, "--only", name, "--timeout", 60).code != 0
    assert site.said("c") == []
    assert [site.restore("--only", name)["things_written"] for _ in range(2)] == [1, 0]
    assert seen(site) == {name: before}


@gate
@pytest.mark.parametrize("site", ["encrypted"], indirect=True)
def test_an_encrypted_store_moves_or_the_command_fails(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def move(target: Site, *options: str) -> Any:
        return site.run("restore", site.url, "--into", target.url, "--prefix", "", "--timeout", 60, *options)

    work(site, random.Random(0), 30)
    opened, new, keyless = (Site(tmp_path / name, site.run) for name in ("opened", "new", "keyless"))
    with opened.store, new.store, keyless.store:
        opened.store.get("this gives it keys of its own")
        refused = move(opened, "--keep-revisions-low")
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
    objects = Objects(MemoryStore())
    assert str(objects.named("job:a:b:c")) == "job b:c of queue a"
    assert str(objects.named(r"job:a\:b:c")) == "job c of queue a:b"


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
