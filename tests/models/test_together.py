"""Several changes in one commit."""

from __future__ import annotations

import asyncio
import itertools
import random

import pytest

import raftstate
from raftstate import AsyncTogether, Get, Put, Together, where
from raftstate.client import together
from raftstate.client.txn import TxnCommand
from tests.models.queue.queues import echo

MARKS = b"\x07together"


@pytest.mark.gate
@pytest.mark.in_clear
async def test_all_models_write_in_one_revision_and_see_each_other(store: raftstate.AsyncClient) -> None:
    async def save(t: AsyncTogether) -> object:
        for text in ("hi", "anybody?"):
            await t.conversation("c").append(text)
            await t.workflow("w").checkpoint({"last": text})
            job = await t.queue("q").add(text, group="c")
        assert await store.conversation("c").length() == 0
        assert (await t.conversation("c").length(), (await t.queue("q").stats()).waiting) == (2, 2)
        return job

    job = await store.together(save)
    assert {row.mod_revision for row in (await store.range(prefix="")).kvs} == {2}
    assert (await store.workflow("w").restore()).state == {"last": "anybody?"}
    await store.queue("q").work(echo, until_empty=True)
    assert await job.result() == "anybody?"


async def test_an_error_writes_nothing_and_ends_what_the_function_has_opened(
    store: raftstate.AsyncClient,
) -> None:
    opened = []

    async def save(t: AsyncTogether) -> None:
        opened.append(t.queue("q"))
        await opened[0].add()
        raise KeyError

    with pytest.raises(KeyError):
        await store.together(save)
    with pytest.raises(raftstate.FailedPreconditionError, match="was not committed"):
        await opened[0].add()
    assert (await store.range(prefix="")).kvs == ()


@pytest.mark.gate
@pytest.mark.case(97)
@pytest.mark.parametrize(("changed", "total"), [("count", b"8"), ("row/1", b"7")])
async def test_a_function_runs_again_if_what_it_has_read_changes(store, changed, total) -> None:
    attempts = []

    async def add_up(t: AsyncTogether) -> None:
        rows = [await t.get("count"), *(await t.range(prefix="row/")).kvs]
        attempts.append(t)
        if len(attempts) == 1:
            await store.put(changed, b"6")  # as another program would; this client's functions take turns
        await t.put("total", b"%d" % sum(int(row.value) for row in rows))

    await store.put("count", b"1")
    await store.put("row/1", b"2")
    await store.together(add_up)
    assert ((await store.get("total")).value, len(attempts)) == (total, 2)


async def test_functions_that_meet_run_again(store: raftstate.AsyncClient) -> None:
    async def add(t: AsyncTogether) -> None:
        row = await t.get("count")
        await t.put("count", b"%d" % (int(row.value if row else 0) + 1))
        await t.put(f"row/{(await t.range(prefix='row/')).count}", b"")

    async def add_row(t: AsyncTogether) -> None:
        await t.put(f"row/{(await t.range(prefix='')).count}", b"")

    await asyncio.gather(*(store.together(add) for _ in range(10)))
    assert ((await store.get("count")).value, (await store.range(prefix="row/")).count) == (b"10", 10)
    await store.delete("", prefix=True)
    await store.put("row/", b"")
    await asyncio.gather(*(store.together(add_row) for _ in range(5)))
    assert (await store.range(prefix="row/")).count == 6


async def test_a_compaction_makes_the_function_run_again(store: raftstate.AsyncClient) -> None:
    attempts = []

    async def save(t: AsyncTogether) -> object:
        attempts.append(t)
        if len(attempts) == 1:
            await store.compact((await store.put("k", b"new")).revision)
        return await t.conversation("c").context(100), (await t.get("k")).value

    assert await store.together(save) == ([], b"new")


async def test_a_function_that_can_never_win_is_told_why(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(together, "ATTEMPTS_MAX", 3)

    async def save(t: AsyncTogether) -> None:
        await t.get("k")
        await store.put("k", b"")
        await t.put("other", b"")

    with pytest.raises(raftstate.ConflictError, match="without its argument"):
        await store.together(save)


@pytest.mark.parametrize("handling", ["caught", "wrapped"])
async def test_it_runs_again_whatever_the_function_makes_of_a_compaction(
    store: raftstate.AsyncClient, handling: str
) -> None:
    attempts = []

    async def save(t: AsyncTogether) -> None:
        attempts.append(t)
        await t.put("first half", b"")
        if len(attempts) == 1:
            await store.compact((await store.put("k", b"new")).revision)
        try:
            await t.put("second half", (await t.get("k")).value)
        except Exception as error:
            if handling == "wrapped":
                raise KeyError from error

    await store.together(save)
    assert (await store.get("second half")).value == b"new"


async def test_a_count_covers_the_keys_behind_the_limit(store: raftstate.AsyncClient) -> None:
    queue, counts = store.queue("q"), []

    async def add_up_to_three(t: AsyncTogether) -> None:
        counts.append((await t.queue("q").stats()).waiting)
        if len(counts) == 1:
            await queue.add()
        if counts[-1] < 3:
            await t.queue("q").add()

    await asyncio.gather(queue.add(), queue.add())
    await store.together(add_up_to_three)
    assert (counts, (await queue.stats()).waiting) == ([2, 3], 3)


async def test_no_model_stores_the_placeholder_of_a_revision(store: raftstate.AsyncClient) -> None:
    async def save(t: AsyncTogether) -> list[object]:
        chat, workflow = t.conversation("c", owner="ann", keep=600), t.workflow("w", keep=600)
        for number in range(2):
            await chat.append(number, id=f"m{number}", pending=True)
            await workflow.checkpoint({"n": number}, tag=f"t{number}", events=[{"type": "turn"}])
            async with t.file("log", "ab") as file:
                await file.write(b"line")
        await chat.edit("m0", "edited")
        await chat.fork("d")
        await workflow.fork("v")
        async with t.session(None) as session:
            session.log_in("ann")
        job = await t.queue("q").add(group="g")
        await job.cancel()
        return [chat, workflow, session, job]

    chat, workflow, session, job = await store.together(save)
    await chat.append(2)
    await workflow.checkpoint({"n": 2})
    session["n"] = 2
    assert (await session.save(), await job.retry(), await chat.length()) == (True, True, 3)
    placeholder = together._UNCOMMITTED.to_bytes(8)[:7]
    assert [row for row in (await store.range(prefix="")).kvs if placeholder in row.key + row.value] == []


@pytest.mark.gate
async def test_transactions_over_three_models_are_done_once_although_answers_are_lost(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    faults = itertools.cycle(["lost", "lost", None, "late", None, "late", "lost", None, None])
    execute, late = store._execute, []

    async def unreliably(operation: object, *args: object, **kwargs: object) -> object:
        fault = next(faults) if isinstance(operation, TxnCommand) else None
        if fault == "late":
            late.append(operation)
        else:
            result = await execute(operation, *args, **kwargs)
            while late:
                await execute(late.pop(), None)
        if fault:
            raise raftstate.IndefiniteError("no answer")
        return result

    async def save(t: AsyncTogether) -> None:
        await t.conversation("c").append("hi")
        await t.queue("q").add()
        await t.put(f"row/{random.random()}", b"")
        async with t.session(session.id) as visit:
            visit["cart"].append("book")

    async with store.session(None) as session:
        session["cart"] = []
    monkeypatch.setattr(together, "_DAY_MS", 10**11)  # midnight brings a new mark
    monkeypatch.setattr(store, "_execute", unreliably)
    for _ in range(100):
        await store.together(save)
    assert await store.conversation("c").length() == 100
    assert (await store.queue("q").stats()).waiting == 100
    assert (await store.range(prefix="row/")).count == 100
    assert [each["cart"] async for each in store.sessions()] == [["book"] * 100]
    assert (await store.range(prefix=MARKS)).count == 1


async def test_a_new_mark_deletes_those_of_past_days(store: raftstate.AsyncClient) -> None:
    await store.put(together._day_prefix(19_000) + b"old", b"")
    await store.together(lambda t: t.put("k", b""))
    [mark] = (await store.range(prefix=MARKS)).kvs
    assert not mark.key.endswith(b"old")


async def test_marks_that_are_too_many_for_one_delete_dont_refuse_a_commit(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftstate.server.machine.limits.RANGE_DELETE_KEYS_MAX", 10)
    monkeypatch.setattr("raftstate.models.base.scan.DELETED_KEYS_MAX", 10)
    old = (raftstate.Put(together._day_prefix(19_000) + b"%d" % number, b"") for number in range(25))
    await store.txn().then(*old).commit()
    await store.together(lambda t: t.put("k", b""))
    assert (await store.range(prefix=MARKS)).count == 1
    assert await store.get("k") is not None


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.in_clear
async def test_calls_for_keys_give_what_they_give_on_the_store(
    store: raftstate.AsyncClient, seed: int
) -> None:
    async def program(t: AsyncTogether | raftstate.AsyncClient) -> list[object]:
        draw, seen = random.Random(seed), []
        for number in range(40):
            key, end = sorted(draw.sample("abcdefgh", 2))
            match draw.randrange(5):
                case 0:
                    await t.put(key, b"%d" % number)
                case 1:
                    seen.append((await t.delete(key, range_end=draw.choice([None, end]))).deleted)
                case 2:
                    page = await t.range(key, draw.choice([None, end]), limit=draw.choice([None, 1, 2]))
                    seen.append(([(row.key, row.value) for row in page.kvs], page.more, page.count))
                case _:
                    subject = where(key, range_end=draw.choice([None, end]))
                    txn = t.txn().when(
                        draw.choice([subject.exists(), subject.missing(), subject.value > b"2"])
                    )
                    done = await txn.then(Put(end, b"%d" % number), Get(key)).otherwise(Get(end)).commit()
                    seen.append((done.succeeded, done[-1] and done[-1].value))
        return seen

    outcomes = []
    for run in (lambda: program(store), lambda: store.together(program)):
        await store.delete("", prefix=True)
        await store.put_many((key, b"old") for key in "aceg")
        outcomes.append((await run(), [(row.key, row.value) for row in (await store.range(start="a")).kvs]))
    assert outcomes[0] == outcomes[1]


@pytest.mark.gate
def test_threads_have_it_too_and_what_can_t_be_a_part_is_refused(url: str) -> None:
    def save(t: Together) -> bool:
        assert t.txn().when(where("k").missing()).then(Put("k", b"v")).commit().succeeded
        return t.queue("q").add(t.get("k").value, id="a").new

    def claim(t: Together) -> None:
        with t.workflow("w").claim():
            pass

    def too_much(t: Together) -> None:
        for number in range(1_100):
            t.put(f"row/{number}", b"")

    with raftstate.connect(url, timeout=60) as client:
        assert client.together(save)
        assert client.queue("q").job("a").data == b"v"
        with pytest.raises(raftstate.FailedPreconditionError, match="can't claim"):
            client.together(claim)
        with pytest.raises(raftstate.FailedPreconditionError, match="can't put a key with a ttl"):
            client.together(lambda t: t.put("k", b"", ttl=5))
        with pytest.raises(raftstate.InvalidArgumentError, match="at most 1,024 compares and operations"):
            client.together(too_much)
        with pytest.raises(raftstate.InvalidArgumentError, match="got a coroutine function"):
            client.together(echo)
        with pytest.raises(raftstate.InvalidArgumentError, match="got a generator function"):
            client.together(lambda t: (yield t.put("row/1", b"")))
        assert client.range(prefix="row/").kvs == ()
