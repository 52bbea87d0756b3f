"""`add_many` does what a loop of `add` would, in few commits."""

import threading

import pydantic
import pytest

import raftstate
from tests.migrations.stopping import stopping_after
from tests.models.memory_store import StoppedError
from tests.models.queue import encrypted, queues
from tests.models.queue.counting import Counting
from tests.models.queue.queues import order_of, queue_on
from tests.models.queue.settling import ids

clock, queue, sealed = queues.clock, queues.queue, encrypted.sealed
IDS = [f"{number:03}" for number in range(200)]


class Mail(pydantic.BaseModel):
    to: str


@raftstate.job
def greet(job: raftstate.JobContext, mail: Mail) -> str:
    return mail.to


async def test_jobs_share_commits_and_keep_their_order(store, queue):
    counting = Counting(store)
    jobs = await queue_on(counting, "q").add_many(range(200))
    assert counting.requests == 2
    assert [(job.data, job.new) for job in jobs] == [(number, True) for number in range(200)]
    assert await ids(queue) == [job.id for job in jobs]
    assert await queue.add_many([]) == []


async def test_the_options_count_for_all_jobs(queue):
    options = {"delay": 60, "priority": 3, "owner": "ann", "key": "k", "labels": {"shop": "eu"}}
    await queue.add_many([1, "large" * 300], **options)
    found = [job async for job in queue.jobs(status="delayed", owner="ann", labels={"shop": "eu"})]
    assert {(job.data, job.priority, job.key) for job in found} == {(1, 3, "k"), ("large" * 300, 3, "k")}


async def test_the_jobs_of_a_group_run_in_their_order_after_earlier_ones(queue):
    await queue.add("first", group="g")
    await queue.add_many(range(3), group="g", priority=1)
    assert await order_of(queue) == ["first", 0, 1, 2]


async def test_an_id_that_is_taken_or_repeated_adds_nothing_unless_it_has_expired(queue, clock):
    await (await queue.add("expired", id="c")).cancel()
    clock.now_s += 2 * 86_400
    await queue.add("older", id="b")
    jobs = await queue.add_many(range(5), ids=[*"abcab"])
    assert [(job.id, job.data, job.new) for job in jobs] == [
        ("a", 0, True),
        ("b", "older", False),
        ("c", 2, True),
        ("a", 0, False),
        ("b", "older", False),
    ]
    with pytest.raises(raftstate.InvalidArgumentError, match="belongs to nobody, not to 'ann'"):
        await queue.add_many([1], ids=["b"], owner="ann")


async def test_a_refused_commit_takes_back_the_batch_that_was_prepared_meanwhile(store, queue):
    await queue.add("older", id=IDS[5])
    jobs = await queue.add_many(range(200), ids=IDS)
    assert [job.id for job in jobs if not job.new] == [IDS[5]]
    rows = await store.get_many([queue._rows.key_of(id) for id in IDS if id != IDS[5]])
    revisions = [row.mod_revision for row in rows]
    assert revisions == sorted(revisions)


async def test_a_call_that_fails_halfway_leaves_the_first_jobs_and_can_be_repeated(store, queue):
    with pytest.raises(StoppedError):
        await queue_on(stopping_after(1, store), "q").add_many(range(200), ids=IDS)
    assert await ids(queue) == IDS[:160]
    counting = Counting(store)
    jobs = await queue_on(counting, "q").add_many(range(200), ids=IDS)
    assert ([job.id for job in jobs if job.new], counting.requests) == (IDS[160:], 3)
    assert await ids(queue) == IDS


async def test_an_error_after_the_first_commit_is_not_definite(queue):
    await queue.add(id=IDS[-1], owner="bob")
    with pytest.raises(raftstate.InvalidArgumentError, match="belongs to 'bob'") as caught:
        await queue.add_many(range(200), ids=IDS, owner="ann")
    assert not caught.value.definite


@pytest.mark.parametrize(
    ("data", "options", "text"),
    [
        ([1, object()], {}, r"data\[1\]"),
        ("abc", {}, "fixed order"),
        ({1, 2}, {}, "fixed order"),
        (None, {}, "fixed order"),
        ([1, 2], {"ids": "ab"}, "fixed order"),
        ([1, 2], {"ids": ["a"]}, "an id for each of the 2 items"),
        ([1, 2], {"ids": ["a", None]}, "an id for each of the 2 items"),
        ([1, 2], {"ids": ["a", ""]}, "id"),
        ([1, 2], {"owner": ""}, "owner"),
    ],
)
async def test_a_wrong_argument_adds_nothing(queue, data, options, text):
    with pytest.raises(raftstate.InvalidArgumentError, match=text):
        await queue.add_many(data, **options)
    assert await ids(queue) == []


async def test_large_jobs_take_more_commits(store):
    counting = Counting(store)
    await queue_on(counting, "q").add_many([bytes(900_000)] * 10)
    assert counting.requests == 2


async def test_jobs_are_listed_by_key_under_limits_that_the_caller_has_not_read(store, queue):
    await store.queue("q").set_limits(fair=True)
    await queue.add_many(range(3), key="k")
    assert (await store.range(*queue._rows.span("by key"))).count == 3


async def test_within_together_all_are_added_or_none(store, queue):
    async def add(tx, fails):
        await tx.queue("q").add_many(range(200), ids=IDS)
        if fails:
            raise KeyError

    with pytest.raises(KeyError):
        await store.together(lambda tx: add(tx, True))
    assert await ids(queue) == []
    await store.together(lambda tx: add(tx, False))
    assert await ids(queue) == IDS


async def test_forget_takes_an_owner_s_jobs_along(sealed):
    queue = sealed.queue("q")
    await queue.add_many(range(3), owner="ann", labels={"shop": "eu"})
    await queue.add_many([1], ids=["kept"], labels={"shop": "eu"})
    await sealed.forget("ann")
    assert await ids(queue, newest_first=True, labels={"shop": "eu"}) == ["kept"]
    await sealed.upkeep()
    assert (await sealed.range(*queue._rows.span("newest"))).count == 2


def test_a_typed_queue_for_threads_reads_its_items_on_the_caller_s_thread(url):
    def mails():
        assert threading.current_thread() is caller
        yield from (Mail(to="ann"), Mail(to="bob"))

    caller = threading.current_thread()
    with raftstate.connect(url) as store:
        jobs = store.queue(greet).add_many(mails())
        store.work(greet, until_empty=True)
        assert [job.result() for job in jobs] == ["ann", "bob"]
