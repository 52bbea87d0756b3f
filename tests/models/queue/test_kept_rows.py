"""The rows that a worker keeps of a parked job are used only while they are current."""

from __future__ import annotations

from collections.abc import AsyncIterator
from itertools import count
from typing import Any

import pytest
from msgspec.structs import replace

import raftstate
from raftstate.models.base.scan import scan
from raftstate.models.queue.run import kept_rows
from raftstate.models.queue.run.kept_rows import Kept, KeptRows
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.queue.stored.wait_keys import StepRow
from raftstate.protocol.types import KeyValue
from tests.models.engines import shared_url  # noqa: F401 (a fixture)
from tests.models.queue.encrypted import MASTER
from tests.support.etcd_server import needs_etcd
from tests.support.postgres_server import ON_POSTGRES
from tests.support.waiting import until_async

SAID = raftstate.Topic("said", str)


class Dialogue:
    """A job that replies to each message, and what its worker has kept."""

    def __init__(self, store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
        self.store = store
        self.replies: list[list[str]] = []
        """What the steps have returned in the last run."""
        self.hits: list[bool] = []
        """For each check of kept rows, whether they could be used."""
        self.kept: list[Kept] = []
        keep, refresh = KeptRows.keep, Kept.refresh

        def note_keep(cache: KeptRows, queue: str, kept: Kept) -> None:
            keep(cache, queue, kept)
            self.kept.append(kept)

        async def note_refresh(kept: Kept, rows: Any) -> Any:
            current = await refresh(kept, rows)
            self.hits.append(current is not None)
            return current

        async def reply(text: str) -> list[str]:
            return [text]

        @raftstate.job(retries=0)
        async def talk(job: raftstate.AsyncJobContext) -> None:
            self.replies = []
            for turn in count():
                text = await job.receive(SAID, name=f"said {turn}")
                if text == "again":
                    await job.again()
                self.replies.append(await job.step(f"reply {turn}", reply, text))
                self.replies[-1].append("seen")

        monkeypatch.setattr(kept_rows, "ROWS_MIN", 0)
        monkeypatch.setattr(kept_rows, "_NEWEST_ROWS", 8)
        monkeypatch.setattr(KeptRows, "keep", note_keep)
        monkeypatch.setattr(Kept, "refresh", note_refresh)
        self.talk, self.queue = talk, store.queue(talk)
        self.rows = self.queue._rows

    async def add(self, text: str = "old", **options: Any) -> None:
        """Add the job, and let a worker that ends afterwards run it three times."""
        self.job = await self.queue.add(id="a", **options)
        for turn in range(2):
            await self.job.send(SAID, f"{text} {turn}")
        await self.work(f"{text} 2", f"{text} last")

    async def work(self, *texts: str) -> None:
        """Start a worker, and send each text once the job is parked."""
        async with self.store.worker(self.talk):
            for text in texts:
                await self.until_parked()
                await self.job.send(SAID, text)
            await self.until_parked()

    async def until_parked(self) -> None:
        async def is_parked() -> bool:
            await self.job.refresh()
            return bool(self.kept) and self.kept[-1].parked.revision == self.job._record.revision

        await until_async(is_parked)

    def key(self, kind: str, name: str) -> bytes:
        return self.rows.keys_of(self.job._record).named(kind, name)

    async def is_used(self, kept: Kept) -> bool:
        """Return whether kept rows are used. Then they must be just what a read gives."""
        current = await kept.refresh(self.rows)
        stored = [(row.key, row) async for row in scan(self.store, *self.rows.keys_of(kept.parked).steps)]
        assert current is None or list(current.items()) == stored
        return current is not None


@pytest.fixture
def dialogue(async_store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch) -> Dialogue:
    return Dialogue(async_store, monkeypatch)


@pytest.fixture
async def sealed(url: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Dialogue]:
    keys = raftstate.Keyring(lambda _: MASTER, "test")
    async with raftstate.connect_async(url, timeout=60, keys=keys) as store:
        yield Dialogue(store, monkeypatch)


@pytest.mark.gate
async def test_each_run_gets_new_objects_from_the_kept_rows(dialogue: Dialogue) -> None:
    await dialogue.add()
    dialogue.hits.clear()
    await dialogue.work("x", "y", "z")
    assert dialogue.hits == [True, True]
    texts = "old 0", "old 1", "old 2", "old last", "x", "y", "z"
    assert dialogue.replies == [[text, "seen"] for text in texts]


@pytest.mark.gate
async def test_what_another_worker_and_a_sender_have_written_is_read(dialogue: Dialogue) -> None:
    await dialogue.add()
    kept = dialogue.kept[-1]
    await dialogue.work("x")
    assert await dialogue.is_used(kept)
    await dialogue.work("y", "z", "and more than a page holds")
    assert not await dialogue.is_used(kept)


async def test_an_old_row_that_was_overwritten_is_read(dialogue: Dialogue) -> None:
    await dialogue.add()
    await dialogue.store.put(dialogue.key(StepRow.RESULT, "reply 0"), b"\xc1 damaged")
    assert await dialogue.is_used(dialogue.kept[-1])


async def test_more_overwritten_rows_than_a_page_holds_are_noticed(dialogue: Dialogue) -> None:
    await dialogue.add()
    for row in [
        row async for row in scan(dialogue.store, *dialogue.rows.keys_of(dialogue.job._record).steps)
    ]:
        await dialogue.store.put(row.key, b"other")
    assert not await dialogue.is_used(dialogue.kept[-1])


async def test_a_deleted_row_is_noticed_although_another_was_added(dialogue: Dialogue) -> None:
    await dialogue.add()
    await dialogue.store.delete(dialogue.key(StepRow.RESULT, "reply 0"))
    await dialogue.store.put(dialogue.key(StepRow.RESULT, "another"), b"\x01")
    assert not await dialogue.is_used(dialogue.kept[-1])


async def test_a_retry_from_a_step_is_noticed(dialogue: Dialogue) -> None:
    await dialogue.add()
    await dialogue.job.cancel()
    await dialogue.job.retry(from_step="reply 2")
    assert not await dialogue.is_used(dialogue.kept[-1])


async def test_a_new_job_with_the_same_id_is_noticed(dialogue: Dialogue) -> None:
    await dialogue.add()
    kept = dialogue.kept[-1]
    await dialogue.job.cancel()
    await dialogue.job.delete()
    await dialogue.add("new")
    assert not await dialogue.is_used(kept)


@pytest.mark.gate
async def test_the_rows_of_an_earlier_round_are_not_used(dialogue: Dialogue) -> None:
    await dialogue.add()
    cache, kept = KeptRows(), dialogue.kept[-1]
    await dialogue.work("again", "new")
    cache.keep("talk", kept)
    assert (dialogue.replies, cache.take("talk", dialogue.job._record)) == ([["new", "seen"]], None)


async def test_without_the_history_all_rows_are_read(dialogue: Dialogue) -> None:
    await dialogue.add()
    await dialogue.store.compact((await dialogue.store.put("other", b"")).revision)
    assert not await dialogue.is_used(dialogue.kept[-1])


async def test_a_store_that_repeats_the_revisions_with_other_contents_is_noticed(tmp_path) -> None:
    """So does one that was restored, has lost commits, or was emptied and has imported the job."""

    async def park(store: raftstate.AsyncClient, value: bytes, started_ms: int) -> Kept:
        rows, job = store.queue("q")._rows, JobRecord(id="a", started_ms=started_ms)
        key = rows.keys_of(job).named(StepRow.RESULT, "step")
        await store.put(key, value)
        token = (await store.put("claim", b"")).revision
        revision = await rows.commit(rows.change(None, job))
        return Kept(
            replace(job, revision=revision),
            token,
            {row.key: row async for row in scan(store, *rows.keys_of(job).steps)},
        )

    async with (
        raftstate.connect_async(f"sqlite:///{tmp_path}/lost.db") as lost,
        raftstate.connect_async(f"sqlite:///{tmp_path}/restored.db") as restored,
    ):
        kept, rows = await park(lost, b"lost", 1), restored.queue("q")._rows
        assert await kept.refresh(lost.queue("q")._rows) == kept.rows
        assert await kept.refresh(rows) is None  # it has not come to that revision yet
        assert (await park(restored, b"other", 2)).parked.revision == kept.parked.revision
        assert await kept.refresh(rows) is None


@pytest.mark.gate
async def test_nothing_of_a_forgotten_owner_is_used(sealed: Dialogue) -> None:
    await sealed.add(owner="ann")
    assert sealed.hits[-1]
    await sealed.store.forget("ann", sweep=False)
    assert await sealed.kept[-1].refresh(sealed.rows) is None


@pytest.mark.gate
async def test_rows_of_another_owner_than_the_job_s_are_not_kept(sealed: Dialogue) -> None:
    await sealed.add(owner="ann")
    await sealed.store.put(sealed.key(StepRow.RESULT, "another"), b"\x01", owner="bob")
    sealed.hits.clear()
    await sealed.work("x", "y")
    assert sealed.hits == []


def kept_of(id: str, size_bytes: int) -> Kept:
    value = bytes(size_bytes // kept_rows.ROWS_MIN)
    keys = [b"%d" % number for number in range(kept_rows.ROWS_MIN)]
    return Kept(JobRecord(id=id), 1, {key: KeyValue(key, value, 1, 1, 1) for key in keys})


async def test_the_oldest_rows_make_room_and_too_large_ones_are_not_kept() -> None:
    cache = KeptRows()
    for id, share in {"a": 0.4, "b": 0.4, "c": 0.4, "d": 1.0}.items():
        cache.keep("q", kept_of(id, int(share * kept_rows.BYTES_MAX)))
    assert [id for id in "abcd" if cache.take("q", JobRecord(id=id))] == ["b", "c"]
    assert cache.size_bytes == 0


async def test_rows_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kept_rows, "KEEP_S", 0)
    cache = KeptRows()
    cache.keep("q", kept_of("a", 0))
    assert cache.size_bytes
    await until_async(lambda: not cache.size_bytes)


@pytest.mark.parametrize(
    "shared_url",
    [
        pytest.param("embedded", marks=pytest.mark.gate),
        pytest.param("three nodes", marks=[pytest.mark.slow, pytest.mark.processes]),
        pytest.param("etcd", marks=[pytest.mark.slow, pytest.mark.processes, needs_etcd]),
        pytest.param("postgres", marks=ON_POSTGRES),
    ],
    indirect=True,
)
async def test_the_check_works_on_each_engine(shared_url: str, monkeypatch) -> None:  # noqa: F811
    async with raftstate.connect_async(shared_url, timeout=60) as store:
        dialogue = Dialogue(store, monkeypatch)
        await dialogue.add()
        assert dialogue.hits[-1]
        await store.put(dialogue.key(StepRow.RESULT, "reply 0"), b"\x01")
        assert await dialogue.is_used(dialogue.kept[-1])
        await store.delete(dialogue.key(StepRow.RESULT, "reply 1"))
        assert not await dialogue.is_used(dialogue.kept[-1])
