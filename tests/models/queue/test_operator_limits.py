"""Limits that an operator has set, beside those of the code."""

import msgspec
import pytest

import raftstate
from raftstate import QueueLimits
from raftstate.admin.export.jobs import QueueLine
from raftstate.admin.export.lines import Wanted
from raftstate.models.base.tuples import pack

ROW = pack(("queue", "ask", "workers", "limits"))


def definition(**limits):
    @raftstate.job(**limits)
    async def ask(job: raftstate.AsyncJobContext) -> None:
        pass

    return ask


async def start_typed_worker(store, **limits):
    await store.work(definition(**limits), until_empty=True)


async def add_plain_job(store, **limits):
    await store.queue("ask", **limits).add()


@pytest.mark.parametrize("start", [start_typed_worker, add_plain_job])
@pytest.mark.parametrize(
    ("name", "in_code", "by_operator"),
    [
        ("limit", 50, 1),
        ("limit", 50, None),
        ("rate", (50, 60), (1, 60)),
        ("limit_per_key", 1, 50),
        ("rate_per_key", (50, 60), (1, 60)),
        ("fair", True, False),
        ("fair", False, True),
    ],
)
async def test_an_operators_limit_stays_until_it_is_reset(store, start, name, in_code, by_operator):
    queue = store.queue("ask")
    await store.queue("ask").add(delay=3_600 * (start is add_plain_job))
    await start(store, **{name: in_code})
    await queue.set_limits(**{name: by_operator})
    await start(store, **{name: in_code})
    assert await queue.limits() == QueueLimits(**{name: by_operator})
    await queue.pause()
    await queue.reset_limits()
    assert await queue.limits() == QueueLimits(**{name: in_code}, paused=True)


async def test_a_deploy_changes_only_the_limits_that_no_operator_has_set(store, caplog):
    queue = store.queue("ask")
    await start_typed_worker(store, limit=50, rate=(10, 1), limit_per_key=5)
    await queue.set_limits(limit=1, rate=(10, 1))
    await start_typed_worker(store, limit=40, rate=(20, 1), limit_per_key=4)
    assert await queue.limits() == QueueLimits(1, (20, 1), 4)
    assert "keeps an operator's limit 1 (code: 40); to go back, run: raftstate queue limits" in caplog.text
    await start_typed_worker(store, rate=(20, 1), limit_per_key=4)
    await queue.reset_limits()
    assert await queue.limits() == QueueLimits(None, (20, 1), 4)


async def test_a_limit_that_is_set_before_the_first_worker_stays(store):
    await store.queue("ask").set_limits(limit=1)
    await start_typed_worker(store, limit=50)
    assert await store.queue("ask").limits() == QueueLimits(1)


async def test_a_removal_is_remembered_while_the_queue_has_a_worker(store):
    queue = store.queue("ask")
    async with store.worker(definition(limit=50)):
        await (await queue.add()).result(60)
        await (await anext(queue.jobs())).delete()
        await queue.set_limits()
        await queue._rows._clear_limits(None)
        assert await store.get(ROW) is not None
    await queue._rows._clear_limits(None)
    assert await store.get(ROW) is None


async def test_a_row_without_the_codes_limits_counts_as_the_codes(store):
    await store.put(ROW, msgspec.msgpack.encode({"limit": 8, "rate": [10, 60.0]}))
    await start_typed_worker(store, limit=9)
    assert msgspec.msgpack.decode((await store.get(ROW)).value) == {"limit": 9, "rate": [10, 60.0]}


async def test_an_export_keeps_both_limits(store):
    await store.queue("ask", limit=50).set_limits(limit=1)
    [line] = [each async for each in QueueLine.export(store, Wanted())]
    await store.delete(ROW)
    await msgspec.json.decode(msgspec.json.encode(line), type=QueueLine).write((), store, replaces=True)
    await start_typed_worker(store, limit=50)
    assert await store.queue("ask").limits() == QueueLimits(1)
