"""Labels find jobs."""

import asyncio

import pytest

import raftstate
from raftstate.models.base.tuples import prefix_range
from raftstate.models.queue.stored.rows import JobRows
from tests.models.queue.typed.running import DAY, A, run


async def ids(source, **filters):
    return [job.id async for job in source.jobs(**filters)]


async def label_rows(store, queue="mail"):
    return (await store.range(*prefix_range(("queue", queue, "label")), limit=1_000)).count


async def test_labels_find_jobs_in_one_queue_and_in_all(store):
    mail, bills = store.queue("mail"), store.queue("bills")
    await mail.add(id="a", labels={"order": "17", "shop": "x"}, owner="ann")
    await mail.add(id="b", labels={"order": "18", "shop": "x"})
    await mail.add(id="c")
    await bills.add(id="d", labels={"order": "17"})

    assert await ids(mail, labels={"order": "17"}) == ["a"]
    assert sorted(await ids(mail, labels={"shop": "x"})) == ["a", "b"]
    assert await ids(mail, labels={"shop": "x", "order": "18"}) == ["b"]
    assert await ids(mail, labels={"shop": "x"}, owner="ann") == ["a"]
    assert await ids(mail, labels={"shop": "x"}, status="dead") == []
    assert await ids(store, labels={"order": "17"}) == ["d", "a"]
    assert await (await mail.job("a")).labels() == {"order": "17", "shop": "x"}
    assert await (await mail.job("c")).labels() == {}


@pytest.mark.parametrize("newest_first", [False, True])
async def test_a_cursor_pages_through_a_label(store, newest_first):
    mail = store.queue("mail")
    for number in range(5):
        await mail.add(id=str(number), labels={"shop": "x"})
        await asyncio.sleep(0.002)
    found, after = [], None
    while page := [
        j async for j in mail.jobs(labels={"shop": "x"}, newest_first=newest_first, limit=2, after=after)
    ]:
        found, after = [*found, *(job.id for job in page)], page[-1].cursor
    assert found == sorted("01234", reverse=newest_first)


async def test_a_search_reads_the_rarest_label(store, monkeypatch):
    mail = store.queue("mail")
    await asyncio.gather(*(mail.add(id=str(n), labels={"shop": "x", "order": str(n)}) for n in range(150)))
    read, of = [], JobRows.of
    monkeypatch.setattr(
        JobRows, "of", lambda self, rows, **named: read.extend(rows) or of(self, rows, **named)
    )
    assert await ids(mail, labels={"shop": "x", "order": "140"}) == ["140"]
    assert len(read) == 1


@pytest.mark.gate
async def test_labels_go_with_their_job(store):
    mail = store.queue("mail", keep=0)
    many = {f"name {number}": "x" for number in range(10)}
    await mail.add(id="a", labels={"order": "17", "shop": "x"})
    await mail.add(id="a", labels={"order": "18", "shop": "x"}, replace=True)
    assert [await ids(mail, labels={"order": each}) for each in ("17", "18")] == [[], ["a"]]
    assert await label_rows(store) == 2
    job = await mail.add(id="a", replace=True)
    assert (await job.labels(), await label_rows(store)) == ({}, 0)
    await job.delete()

    await (await mail.add(id="b", labels=many)).delete()
    assert await label_rows(store) == 0
    for number in range(30):  # their rows don't fit into one transaction of an etcd
        await (await mail.add(id=str(number), labels=many)).cancel()
    await store.upkeep()
    assert [name async for name in store.queues()] == []


async def test_an_existing_id_keeps_its_labels(store):
    await store.queue("mail").add(id="a", labels={"order": "17"})
    job = await store.queue("mail").add(id="a", labels={"order": "18"})
    assert await job.labels() == {"order": "17"}


@pytest.mark.gate
async def test_a_job_sets_its_labels_and_a_replay_does_not_set_them_back(store):
    seen = []

    @raftstate.job
    async def order(job: raftstate.AsyncJobContext) -> None:
        await job.set_labels({"stage": "packing", "draft": None})
        seen.append(await (await store.queue(order).job(job.id)).labels())
        await job.sleep("pack", DAY)
        await asyncio.gather(job.set_labels({"stage": "shipped"}), job.set_labels({"parcel": "7"}))
        await job.receive(A)

    job = await store.queue(order).add(labels={"order": "17", "draft": "yes"})
    await run(store, order)
    await job.send(A, 1)
    await run(store, order)

    shipped = {"order": "17", "stage": "shipped", "parcel": "7"}
    assert seen == [{"order": "17", "stage": "packing"}] * 2 + [shipped]
    assert await job.labels() == shipped
    assert await ids(store, labels={"stage": "shipped"}) == [job.id]
    assert await label_rows(store, "order") == 3


def label_itself(job):
    job.set_labels({"order": job.data})


@pytest.mark.gate
def test_a_job_in_a_child_process_sets_its_labels(store):
    mail = store.queue("mail")
    job = mail.add("17", owner="ann")
    mail.work(label_itself, processes=1, until_empty=True)
    assert [each.id for each in store.jobs(labels={"order": "17"})] == [job.id]


async def test_bulk_changes_take_labels(store):
    mail = store.queue("mail")
    for id, shop in ("a", "x"), ("b", "y"), ("c", "x"):
        await mail.add(id=id, labels={"shop": shop})
    assert await mail.cancel_all(labels={"shop": "x"}) == 2
    assert await ids(mail, status="waiting") == ["b"]
    assert await mail.retry_all(status="cancelled", labels={"shop": "y"}) == 0
    assert await mail.retry_all(status="cancelled", labels={"shop": "x"}) == 2
    with pytest.raises(raftstate.InvalidArgumentError, match="at least one label"):
        await mail.cancel_all(labels={})


async def test_labels_are_added_with_an_application_s_other_writes(store):
    async def place(inner):
        await inner.queue("mail").add(id="a", labels={"order": "17"})

    await store.together(place)
    assert await ids(store, labels={"order": "17"}) == ["a"]


@pytest.mark.parametrize(
    ("labels", "message"),
    [
        ({"order": 17}, "must be strs"),
        ({"order": ""}, "must be strs"),
        ({"order": "x" * 501}, "1 to 500 characters"),
        ({"a=b": "c"}, 'no "="'),
        ({"a": "\ud800"}, "UTF-8"),
        (["order=17"], "must be a dict"),
        ({str(number): "x" for number in range(11)}, "at most 10 labels"),
    ],
)
async def test_wrong_labels_are_refused(store, labels, message):
    with pytest.raises(raftstate.InvalidArgumentError, match=message):
        await store.queue("mail").add(labels=labels)
    assert await ids(store) == []


@pytest.mark.gate
@pytest.mark.parametrize("by_hand", [False, True])
async def test_a_retry_does_not_set_labels_and_progress_back(store, by_hand):
    seen = []

    @raftstate.job(retries=0 if by_hand else 1, wait=0)
    async def order(job: raftstate.AsyncJobContext) -> None:
        async def look():
            seen.append((await added.labels(), await added.last_progress()))

        async def mail():
            await look()
            if len(seen) == 2:
                raise ConnectionError

        await job.set_labels({"state": "unpaid", "error": None})
        await job.progress(0)
        await job.log("begun")
        await look()
        await job.receive(A)
        await job.set_labels({"state": "paid"})
        await job.progress(1)
        try:
            await job.step("mail", mail)
        except ConnectionError:
            await job.set_labels({"error": "mail"})
            raise

    added = await store.queue(order).add()
    await added.send(A, 1)
    await run(store, order)
    if by_hand:
        await added.retry()
        await run(store, order)
    paid = {"state": "paid"}
    assert seen == [({"state": "unpaid"}, 0), (paid, 1), (paid | {"error": "mail"}, 1), (paid, 1)]
    assert [line.message for line in await added.logs()] == ["begun"] * 2


@pytest.mark.gate
async def test_a_retry_writes_labels_at_once_when_it_has_passed_its_stored_calls(store):
    seen = []

    @raftstate.job(retries=1, wait=0)
    async def order(job: raftstate.AsyncJobContext) -> None:
        await job.set_labels({"begun": str(len(seen))})
        await job.step("load", int)
        await job.set_labels({"loaded": str(len(seen))})
        seen.append(await added.labels())
        raise ConnectionError

    added = await store.queue(order).add()
    await run(store, order)
    assert seen == [{"begun": "0", "loaded": "0"}, {"begun": "1", "loaded": "1"}]
