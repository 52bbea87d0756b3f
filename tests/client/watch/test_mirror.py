"""A mirror's contents, and the age that it reports."""

from __future__ import annotations

import asyncio
import threading

import pytest

import raftstate
from raftstate.client.watch import mirror as module
from raftstate.server.node.watch import hub


@pytest.fixture
def url(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return the URL of an embedded node, which has its own thread and so can serve sync tests."""
    return f"embedded:{tmp_path_factory.mktemp('mirror') / 'store'}"


async def test_a_mirror_follows_the_changes_under_its_prefix(url: str) -> None:
    async with raftstate.connect_async(url) as store:
        await store.put("config/a", b"1")
        await store.put("other", b"1")
        async with store.mirror("config/") as config:
            assert dict(config) == {b"a": b"1"}
            assert (config["a"], config[b"a"], config.get("b"), "b" in config) == (b"1", b"1", None, False)
            await store.put("config/b", b"2")
            await store.delete("config/a")
            await config.sync()
            assert dict(config) == {b"b": b"2"}
            with pytest.raises(KeyError):
                config["a"]
            last = await store.put("other", b"2")  # the mirror's watch gets no event for this key
            await config.sync()
            assert config.revision >= last.revision
            assert config.staleness_ms < 5_000
        with pytest.raises(raftstate.InvalidArgumentError):
            store.mirror("config/", max_lag_ms=0)


@pytest.mark.gate
async def test_a_mirror_is_copied_again_if_changes_that_it_missed_were_compacted(url: str) -> None:
    async with raftstate.connect_async(url) as store:
        await store.put("k", b"1")
        async with store.mirror("") as copy:
            assert copy._watch is None or copy._watch.revision
            await store.put("gone", b"")
            await copy.sync()
            for task in copy._tasks:
                task.cancel()
            await asyncio.wait(copy._tasks)
            await store.delete("gone")
            await store.put("k", b"2")
            await store.compact((await store.put("l", b"3")).revision)
            copy._tasks = [asyncio.create_task(work) for work in (copy._follow(), copy._measure())]
            await copy.sync()
            assert dict(copy) == {b"k": b"2", b"l": b"3"}


@pytest.mark.gate
async def test_a_mirror_never_understates_its_age(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PERIOD_S", 0.002)
    monkeypatch.setattr(hub, "PASS_NS", 30_000_000)  # changes reach the mirror with a delay
    acknowledged: list[int] = []
    """When each number was acknowledged, by its index."""

    async def write(store: raftstate.AsyncClient) -> None:
        while True:
            await store.put("n", b"%d" % len(acknowledged))
            acknowledged.append(module.now_ns())

    async with raftstate.connect_async(url) as store:
        await store.put("n", b"0")
        acknowledged.append(module.now_ns())
        async with store.mirror("") as copy:
            writing = asyncio.create_task(write(store))
            for _ in range(500):
                now_ns, age_ms, shown = module.now_ns(), copy.staleness_ms, int(copy["n"])
                missed = acknowledged[shown + 1] if shown + 1 < len(acknowledged) else now_ns
                assert (now_ns - missed) / 1e6 <= age_ms
                await asyncio.sleep(0.001)
            writing.cancel()
        assert len(acknowledged) > 50


def test_threads_share_a_mirror(url: str) -> None:
    with raftstate.connect(url) as store, store.mirror("t/", max_lag_ms=10_000) as copy:
        store.put_many((f"t/{number}", b"%d" % number) for number in range(100))
        copy.sync()
        found: list[int] = []
        threads = [threading.Thread(target=lambda: found.append(len(dict(copy)))) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert found == [100] * 8
        assert copy.revision >= 101


async def test_a_mirror_that_is_no_longer_updated_refuses_reads_if_its_lag_is_limited(url: str) -> None:
    async with raftstate.connect_async(url) as store:
        await store.put("a", b"1")
        async with store.mirror("", max_lag_ms=1) as strict, store.mirror("") as patient:
            pass
        await asyncio.sleep(0.01)
        assert patient["a"] == b"1"
        with pytest.raises(raftstate.DeadlineError, match="max_lag_ms is 1"):
            strict["a"]
        with pytest.raises(raftstate.DeadlineError, match=r"within 0\.01 s"):
            await patient.sync(timeout=0.01)


async def test_the_error_of_a_mirror_that_is_refused_says_why(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_arguments: object) -> None:
        raise raftstate.PermissionDeniedError("user app lacks the right r")

    async with raftstate.connect_async(url) as store, store.mirror("") as copy:
        monkeypatch.setattr(store, "_read", refuse)
        with pytest.raises(raftstate.DeadlineError, match="user app lacks the right r"):
            await copy.sync(timeout=0.1)
        with pytest.raises(raftstate.DeadlineError, match="user app lacks the right r"):
            await copy.wait_changed(timeout=0)


def test_a_deletion_does_not_break_a_running_loop_over_a_mirror(url: str) -> None:
    with raftstate.connect(url) as store, store.mirror("") as copy:
        store.put_many([("a", b"1"), ("b", b"2")])
        copy.sync()
        pairs, values = iter(copy.items()), iter(copy.values())
        found = [next(pairs)], [next(values)]
        store.delete("", prefix=True)
        copy.sync()
        found[0].extend(pairs)
        found[1].extend(values)
        assert found == ([(b"a", b"1"), (b"b", b"2")], [b"1", b"2"])
        assert not copy


async def test_reading_a_mirror_that_was_not_entered_is_an_error(url: str) -> None:
    async with raftstate.connect_async(url) as store:
        copy = store.mirror("")
        for read in (copy.get, copy.__contains__):
            with pytest.raises(raftstate.FailedPreconditionError, match="async with"):
                read("a")
        with pytest.raises(raftstate.FailedPreconditionError):
            len(copy)


def test_a_forked_child_can_close_the_mirror_of_its_parent(url: str) -> None:
    # In a child, the tasks of the parent are on a loop that no longer runs.
    parents = asyncio.new_event_loop()
    store = raftstate.connect_async(url)
    copy = parents.run_until_complete(store.mirror("").__aenter__())
    asyncio.run(asyncio.wait_for(copy.close(), 20))
    parents.run_until_complete(store.close())
    parents.close()


def test_a_mirror_ends_with_its_client(url: str) -> None:
    with raftstate.connect(url) as store:
        copy = store.mirror("").__enter__()
    copy.close()

    async def close_first() -> None:
        async with raftstate.connect_async(url) as store:
            copy = await store.mirror("").__aenter__()
        with pytest.raises(raftstate.ClosedError):
            await copy.sync()
        await copy.close()

    asyncio.run(close_first())


async def test_a_wait_for_a_change_ends_with_the_mirror_or_its_client(url):
    async with raftstate.connect_async(url) as store:
        with pytest.raises(raftstate.ClosedError, match="`with` block"):
            await store.mirror("").wait_changed()
        for ends_client in (False, True):
            async with store.mirror("") as copy:
                waiting = asyncio.create_task(copy.wait_changed())
                await copy.sync()
                await (store if ends_client else copy).close()
                with pytest.raises(raftstate.ClosedError):
                    await waiting


async def test_a_wait_for_a_change_tells_a_silent_store_from_no_change(url, monkeypatch):
    async with raftstate.connect_async(url) as store, store.mirror("") as copy:
        monkeypatch.setattr(store, "_read", lambda *_: asyncio.Event().wait())
        with pytest.raises(raftstate.DeadlineError, match="not certain") as raised:
            await copy.wait_changed(timeout=0)
        assert not isinstance(raised.value, raftstate.WaitTimeoutError)


def test_the_repr_of_a_mirror_shows_no_value(url):
    with raftstate.connect(url) as store:
        revision = store.put("db/password", b"secret").revision
        with store.mirror("db/") as copy:
            assert repr(copy).startswith(f"<Mirror b'db/' keys=1 revision={revision} staleness_ms=")
        assert repr(copy) == f"<Mirror b'db/' keys=1 revision={revision} not following>"
        assert repr(copy.snapshot()) == f"<MirrorSnapshot keys=1 revision={revision}>"
