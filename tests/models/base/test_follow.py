"""Following: what all models share, and events, workflows, jobs and files."""

from __future__ import annotations

import asyncio
import base64
import gc
import json
import threading

import pytest

import raftstate
from raftstate import (
    ClosedError,
    DeadlineError,
    FailedPreconditionError,
    InvalidArgumentError,
    NoLeaderError,
    PermissionDeniedError,
    ResourceExhaustedError,
)
from raftstate.models import JobStatus, Update
from raftstate.models.base import follow
from raftstate.supervisor import LocalCluster
from tests.models.base.following import WAIT_S, take
from tests.support.waiting import until_async


async def is_waiting(follower):
    """Return whether a follower has read all that there is, and has found nothing more."""
    while follower._is_due() and not follower._found:
        with pytest.raises(DeadlineError):
            await follower.next(0.01)
    return not follower._found


async def watches(store, count):
    """Wait until the node serves so many watches."""

    async def is_reached():
        return (await store.status())[0].watches == count

    await until_async(is_reached)


@pytest.mark.gate
async def test_a_reader_gets_old_and_new_events_and_another_goes_on_from_any_of_them(store):
    events = store.workflow("w").events
    for number in range(130):
        await events.append("old", number)
    follower = events.follow()
    told = await take(follower, 130)
    assert await is_waiting(follower)
    await events.append("new", 130)
    told += await take(follower, 1)
    assert [(each.kind, each.data.data) for each in told] == [("event", number) for number in range(131)]
    assert await take(events.follow(after=told[98].id), 32) == told[99:]
    assert await take(events.follow(after=130), 1) == told[130:]


@pytest.mark.gate
@pytest.mark.parametrize("url", ["embedded"], indirect=True)  # only a node counts its watches
async def test_a_thousand_readers_share_one_watch_and_each_read(store, monkeypatch):
    await store.conversation("c").append("first")
    followers = [store.conversation("c").follow() for _ in range(1_000)]
    await asyncio.gather(*(take(each, 1) for each in followers))
    waiting = asyncio.gather(*(take(each, 1) for each in followers))
    await watches(store, 1)
    reads, range_ = [], store.range
    monkeypatch.setattr(store, "range", lambda *a, **k: reads.append(a) or range_(*a, **k))
    await store.conversation("c").append({"text": "second"})
    told = [update.data.content for [update] in await waiting]
    assert told == [{"text": "second"}] * 1_000
    assert len({id(each) for each in told}) == 1_000  # a reader may change what it gets
    assert len(reads) < 10
    assert (await store.status())[0].watches == 1
    del followers, waiting
    gc.collect()
    await watches(store, 0)


async def test_a_reader_whose_last_read_is_older_than_that_of_another_is_woken_too(store):
    events = store.workflow("w").events
    early, late = events.follow(), events.follow()
    assert await is_waiting(early)
    await events.append("one")
    await take(late, 1)
    other = asyncio.create_task(take(late, 1))
    await asyncio.sleep(0)
    assert (await early.next(WAIT_S)).data.type == "one"
    await events.append("two")
    assert (await other)[0].data.type == "two"


async def test_a_reader_goes_on_when_the_history_behind_it_is_gone(store):
    events = store.workflow("w").events
    follower = events.follow()
    await events.append("one")
    await take(follower, 1)  # it has no watch yet
    await events.append("two")
    await store.compact((await store.put("other", b"")).revision)
    assert (await follower.next(WAIT_S)).data.type == "two"
    assert await is_waiting(follower)
    await events.append("three")
    assert (await follower.next(WAIT_S)).data.type == "three"


async def test_a_reader_waits_for_the_cluster_and_raises_other_errors(store, monkeypatch, caplog):
    events = store.workflow("w").events
    await events.append("one")
    errors, range_ = (
        [PermissionDeniedError("no right"), NoLeaderError("away"), DeadlineError("late")],
        store.range,
    )

    async def failing(*arguments, **options):
        if errors:
            raise errors.pop()
        return await range_(*arguments, **options)

    monkeypatch.setattr(store, "range", failing)
    follower = events.follow()
    with pytest.raises(PermissionDeniedError):
        await follower.next(WAIT_S)
    assert (await follower.next(WAIT_S)).data.type == "one"
    assert [each.getMessage() for each in caplog.records if each.name == follow.log.name] == [
        "a reader waits for the store: late"
    ]


async def test_a_reader_that_never_waits_gets_its_updates_all_the_same(store):
    await store.workflow("w").events.append("one")
    follower, told = store.workflow("w").events.follow(), None
    while told is None:
        try:
            told = await follower.next(0)
        except DeadlineError:
            await asyncio.sleep(0.001)
    assert told.data.type == "one"


async def test_a_reader_that_never_waits_goes_on_when_the_history_behind_it_is_gone(store, monkeypatch):
    events, range_ = store.workflow("w").events, store.range
    follower, told = events.follow(), None
    await events.append("one")
    await take(follower, 1)
    await events.append("two")
    await store.compact((await store.put("other", b"")).revision)

    async def slow(*arguments, **options):
        await asyncio.sleep(0.01)  # no read ends within one call of `next`
        return await range_(*arguments, **options)

    monkeypatch.setattr(store, "range", slow)
    async with asyncio.timeout(WAIT_S):
        while told is None:
            try:
                told = await follower.next(0)
            except DeadlineError:
                await asyncio.sleep(0.001)
    assert told.data.type == "two"


async def test_readers_that_get_no_watch_go_on_and_log_one_warning(store, monkeypatch, caplog):
    def refusing(*_, **__):
        raise ResourceExhaustedError("too many watches")

    monkeypatch.setattr(store, "watch", refusing)
    monkeypatch.setattr(follow, "_PAUSE_S", 0.001)
    events = store.workflow("w").events
    followers = [events.follow(), events.follow()]
    for number in range(3):
        await events.append("event", number)
        assert [(await each.next(WAIT_S)).data.data for each in followers] == [number, number]
    assert len([each for each in caplog.records if each.name == follow.log.name]) == 1


async def test_a_follower_reads_only_after_the_commit_of_together(store):
    async def begin(t):
        await t.conversation("c").append("one")
        follower = t.conversation("c").follow()
        with pytest.raises(FailedPreconditionError, match="can't read updates"):
            await follower.next(WAIT_S)
        return follower

    follower = await store.together(begin)
    await take(follower, 1)
    await store.conversation("c").append("two")
    assert (await follower.next(WAIT_S)).data.content == "two"


async def test_a_position_with_deeply_nested_data_is_refused(store):
    nested = b"\x96\x00\x00\x00\x00\x80" + b"\x91" * 100_000 + b"\x00"
    with pytest.raises(InvalidArgumentError, match="after must be the id of an update"):
        store.conversation("c").follow(after="1." + base64.urlsafe_b64encode(nested).decode())


async def test_a_position_in_something_deleted_is_told_so_even_if_the_new_one_is_longer(store):
    workflow = store.workflow("w")
    await workflow.events.append("old")
    [old] = await take(workflow.events.follow(), 1)
    await workflow.delete()
    await workflow.events.append("one")
    await workflow.events.append("two")
    deleted, *new = await take(workflow.events.follow(after=old.id), 3)
    assert (deleted, [each.data.type for each in new]) == (Update("0", "deleted"), ["one", "two"])


@pytest.mark.parametrize("after", ["x", "1-2-3-4-5", -1, 1.5, True, b"1", "²", "1.!", "1.AAAA", str(1 << 64)])
async def test_a_malformed_position_is_refused_at_once(store, after):
    job = await store.queue("q").add()
    for model in store.workflow("w"), store.workflow("w").events, store.conversation("c"), job:
        with pytest.raises(InvalidArgumentError, match="after must be the id of an update"):
            model.follow(after=after)


async def test_steps_and_checkpoints_come_in_order_and_a_prune_repeats_none(store):
    workflow = store.workflow("w")
    follower = workflow.follow()
    async with workflow.claim() as run:
        await run.step("z", lambda: 1)
        first = await run.checkpoint({"n": 1})
        await run.step("a", lambda: 2)
        second = await run.checkpoint({"n": 2})
    told = await take(follower, 4)
    assert [each.kind for each in told] == ["step", "checkpoint", "step", "checkpoint"]
    assert [told[0].data.name, told[1].data, told[2].data.name, told[3].data] == ["z", first, "a", second]
    await workflow.prune(1)
    third = await workflow.checkpoint({"n": 3})
    assert (await follower.next(WAIT_S)).data == third
    await workflow.delete()
    assert (await follower.next(WAIT_S)).kind == "deleted"


async def test_a_reader_that_was_away_tells_a_new_workflow_from_a_pruned_one(store):
    workflow = store.workflow("w")
    await workflow.checkpoint(1)
    [old] = await take(workflow.follow(), 1)
    second = await workflow.checkpoint(2)
    await workflow.prune(1)
    assert (await workflow.follow(after=old.id).next(WAIT_S)).data == second
    await workflow.delete()
    new = await store.workflow("w").checkpoint(3)
    follower = workflow.follow(after=old.id)
    assert (await follower.next(WAIT_S)).kind == "deleted"
    assert (await follower.next(WAIT_S)).data == new


async def test_a_reader_goes_on_between_two_checkpoints_of_one_commit(store):
    async def both(t):
        workflow = t.workflow("w")
        await workflow.checkpoint(1)
        await workflow.checkpoint(2)

    await store.together(both)
    told = await take(store.workflow("w").follow(), 2)
    assert [each.data.id[0] for each in told] == ["1", "2"]
    assert await take(store.workflow("w").follow(after=told[0].id), 1) == told[1:]


@pytest.mark.gate
async def test_a_job_tells_every_line_and_ends_with_its_result(store):
    queue, go_on = store.queue("q"), asyncio.Event()
    job = await queue.add()

    async def work(running):
        await running.log("begun")
        await running.progress(0.5)
        await go_on.wait()
        for number in range(110):
            await running.log(f"line {number}")
        return 7

    follower = job.follow()
    assert (await follower.next(WAIT_S)).data == JobStatus("waiting", 0, None, None)
    async with queue.worker(work):
        told = await take(follower, 3)
        assert [each.kind for each in told] == ["status", "log", "progress"]
        go_on.set()
        await job.result(WAIT_S)
    *lines, last = [each async for each in job.follow(after=told[-1].id)]
    assert [each.data.message for each in lines] == [f"line {number}" for number in range(110)]
    assert last.data == JobStatus("done", 1, None, 7)
    assert [each async for each in job.follow(after=last.id)] == []
    await job.delete()
    assert [each.kind async for each in job.follow()] == ["deleted"]


async def test_a_file_is_followed_before_it_exists_and_over_its_replacement(store):
    async def write(mode, data):
        async with store.file("log", mode) as file:
            await file.write(data)

    follower = store.follow_file("log")
    assert await is_waiting(follower)
    await write("ab", b"one\n")
    [first] = await take(follower, 1)
    await write("ab", b"two\n")
    assert [first.data, (await follower.next(WAIT_S)).data] == [b"one\n", b"two\n"]
    assert (await store.follow_file("log", after=6).next(WAIT_S)).data == b"o\n"
    await write("wb", b"another file\n")
    told = await take(store.follow_file("log", after=first.id), 2)
    assert [(each.kind, each.data) for each in told] == [("deleted", None), ("data", b"another file\n")]


def test_an_update_is_one_server_sent_event():
    head, data, *rest = Update("7-1", "data", {"text": "a\n\nb", "raw": b"\xff"}).sse().split("\n")
    assert (head, rest) == ("id: 7-1", ["", ""])
    told = {"id": "7-1", "kind": "data", "data": {"text": "a\n\nb", "raw": "/w=="}}
    assert json.loads(data.removeprefix("data: ")) == told


def test_closing_a_follower_or_its_client_ends_a_thread_that_waits(url):
    ended = []

    def read(follower):
        try:
            for _ in follower:
                has_read.release()
            ended.append("over")
        except ClosedError:
            ended.append("closed")

    has_read = threading.Semaphore(0)
    with raftstate.connect(url, timeout=WAIT_S) as store:
        store.conversation("c").append("hi")
        followers = [store.conversation("c").follow() for _ in "12"]
        threads = [threading.Thread(target=read, args=(each,), daemon=True) for each in followers]
        for thread in threads:
            thread.start()
            assert has_read.acquire(timeout=WAIT_S)
        followers[0].close()
        threads[0].join(WAIT_S)
    threads[1].join(WAIT_S)
    assert ended == ["over", "closed"]


@pytest.mark.slow
@pytest.mark.processes
def test_a_reader_misses_and_repeats_nothing_while_all_nodes_are_killed_in_turn(tmp_path):
    with LocalCluster(tmp_path, nodes=3, port=0) as cluster:
        cluster.wait_for_leader()
        with (
            raftstate.connect(cluster.url, timeout=WAIT_S) as writer,
            raftstate.connect(cluster.url) as reader,
        ):
            chat, follower, told = writer.conversation("c"), reader.conversation("c").follow(), []
            for number, node in enumerate(cluster.nodes):
                chat.append(2 * number)
                told.append(follower.next(WAIT_S).data.content)
                cluster.kill(node.name)
                chat.append(2 * number + 1)
                told.append(follower.next(WAIT_S).data.content)
                cluster.restart(node.name)
    assert told == [*range(6)]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.in_clear
def test_the_documented_rights_are_enough_to_answer_and_to_follow(tmp_path):
    prefixes = r"\x07conversation", r"\x07log\x00", r"\x07workflow", r"\x07file\x00"
    prefixes += (r"\x07queue\x00\x07q\x00",)
    with LocalCluster(tmp_path, nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        owner = (cluster.nodes[0].data / "data" / "owner-token").read_text().strip()
        with raftstate.connect(cluster.url, token=owner, timeout=WAIT_S) as store:
            tokens = []
            for right in "rw", "r":
                store.set_role(right, [f"{right} {prefix}" for prefix in prefixes])
                tokens.append(store.add_user(right, [right]))
            store.add_user("alice", ["admin"])
        with (
            raftstate.connect(cluster.url, token=tokens[0], timeout=WAIT_S) as writer,
            raftstate.connect(cluster.url, token=tokens[1], timeout=WAIT_S) as reader,
        ):
            chat, job = writer.conversation("c", keep=600), writer.queue("q").add()
            chat.append("why?", id="q", pending=True)
            followers = {
                "message": reader.conversation("c").follow(after=1),
                "checkpoint": reader.workflow("w").follow(),
                "event": reader.workflow("w").events.follow(),
                "data": reader.follow_file("f"),
                "status": reader.queue("q").job(job.id).follow(),
            }
            followers["status"].next(WAIT_S)
            for follower in followers.values():
                with pytest.raises(DeadlineError):
                    follower.next(0.2)  # begins its watch
            with chat.answer("q", ttl=600) as answer:
                answer.write("so")
            writer.workflow("w").checkpoint(1)
            writer.workflow("w").events.append("one")
            with writer.file("f", "wb") as file:
                file.write(b"one")
            job.cancel()
            for kind, follower in followers.items():
                while (told := follower.next(WAIT_S).kind) == "part":
                    pass
                assert told == kind


async def test_a_reader_that_names_another_owner_gets_nothing_from_the_reads_of_others(store):
    right, wrong = (store.agent("a", owner=owner).follow() for owner in ("ann", "bob"))
    assert await is_waiting(right)
    assert await is_waiting(wrong)
    told = asyncio.gather(right.next(WAIT_S), wrong.next(WAIT_S), return_exceptions=True)
    await store.agent("a", states={"on": {"tick": "on"}}, owner="ann").send("tick")
    assert [*map(type, await told)] == [Update, InvalidArgumentError]
