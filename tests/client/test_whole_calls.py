"""On each engine, a call does all that it was asked, or fails and says whether it has done a part."""

from __future__ import annotations

from typing import Any

import pytest

import raftstate
from raftstate import Client, InvalidArgumentError, Put, Range, ResourceExhaustedError
from raftstate.client.api import kv
from raftstate.protocol import limits
from tests.models import engines
from tests.support.etcd_server import needs_etcd
from tests.support.postgres_server import ON_POSTGRES
from tests.support.stores import emptied

shared_url = engines.shared_url
pytestmark = pytest.mark.parametrize(
    "shared_url",
    [
        "embedded",
        pytest.param("sqlite", marks=pytest.mark.gate),
        pytest.param("etcd", marks=[needs_etcd, pytest.mark.gate, pytest.mark.processes]),
        pytest.param("postgres", marks=ON_POSTGRES),
    ],
    indirect=True,
)
KEYS = [b"docs/%04d" % number for number in range(1_100)]


@pytest.fixture
def url(shared_url: str) -> str:
    return emptied(shared_url)


@pytest.fixture
def filled(store: Client) -> Client:
    """It has more than a page on each engine."""
    store.put_many((key, bytes(3_000)) for key in KEYS)
    return store


def after_each_page(store: Client, monkeypatch: pytest.MonkeyPatch, act: Any) -> None:
    """Await `act` with the number of each page that the client has read."""
    read, count = store._async._page, 0

    async def read_and_act(*arguments: Any) -> Any:
        nonlocal count
        page = await read(*arguments)
        count += 1
        await act(count)
        return page

    monkeypatch.setattr(store._async, "_page", read_and_act)


def refuse_write(store: Client, monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    """Let the store refuse one of the next writes."""
    execute, count = store._async._execute, 0

    async def execute_or_refuse(*arguments: Any, **named: Any) -> Any:
        nonlocal count
        count += 1
        if count == number:
            raise raftstate.NoLeaderError("no leader")
        return await execute(*arguments, **named)

    monkeypatch.setattr(store._async, "_execute", execute_or_refuse)


def test_a_range_has_all_pairs_at_one_revision(filled: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    assert filled.range(prefix="docs/", limit=len(KEYS)).more
    assert [pair.key for pair in filled.range(prefix="docs/", descending=True)] == KEYS[::-1]
    assert filled.together(lambda t: len(t.range(prefix="docs/"))) == len(KEYS)
    after_each_page(filled, monkeypatch, lambda _: filled._async.delete(KEYS[-1]))
    found = filled.range(prefix="docs/")
    assert ([pair.key for pair in found], found.more, found.count) == (KEYS, False, len(KEYS))


def test_a_range_begins_again_after_a_compaction(
    filled: Client, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def erase_once(number: int) -> None:
        if number == 1:
            await filled._async.erase(KEYS[0])

    after_each_page(filled, monkeypatch, erase_once)
    keeps_history = url.startswith("etcd")
    assert [pair.key for pair in filled.range(prefix="docs/")] == (KEYS if keeps_history else KEYS[1:])


def test_a_range_that_is_too_large_names_scan(filled: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ResourceExhaustedError, match="`scan`"):
        filled.range(prefix="docs/", sort="mod")
    for name, most in ("WHOLE_PAIRS_MAX", len(KEYS) - 1), ("WHOLE_BYTES_MAX", 3 << 20):
        with monkeypatch.context() as patch:
            patch.setattr(limits, name, most)
            with pytest.raises(ResourceExhaustedError, match="`scan`"):
                filled.range(prefix="docs/")


def test_a_range_of_one_page_takes_one_request(store: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def note(number: int) -> None:
        pages.append(number)

    pages: list[int] = []
    store.put("docs/1", b"")
    after_each_page(store, monkeypatch, note)
    assert (len(store.range(prefix="docs/")), pages) == (1, [1])


def test_a_lone_start_must_be_named(store: Client) -> None:
    store.put_many([("ann/1", b""), ("bob/1", b"")])
    for read in store.range, store.scan, Range, lambda start: store.together(lambda t: t.range(start)):
        with pytest.raises(InvalidArgumentError, match="write prefix='ann/'"):
            read("ann/")
    assert [pair.key for pair in store.scan(start="ann/")] == [b"ann/1", b"bob/1"]
    assert len(store.range("ann/", end="b")) == len(store.range("ann/", prefix="ann")) == 1


def test_a_watch_for_threads_has_each_change_after_its_call(store: Client) -> None:
    watch = store.watch("answer")
    store.put("answer", b"yes")
    assert watch.next(timeout=30).value == b"yes"
    watch.close()


async def test_next_refuses_a_watch_that_would_miss_changes(url: str) -> None:
    async with raftstate.connect_async(url, timeout=60) as store:
        revision = (await store.put("answer", b"yes")).revision
        with pytest.raises(raftstate.FailedPreconditionError, match="async with"):
            await store.watch("answer").next()
        assert (await store.watch("answer", start_revision=revision).next()).value == b"yes"


@pytest.mark.in_clear
@pytest.mark.parametrize("refused", [1, 2])
@pytest.mark.parametrize("call", ["delete in portions", "cancel_all", "append to a file"])
def test_an_error_is_definite_only_before_the_first_write(
    store: Client, call: str, refused: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def append() -> None:
        with store.file("log", "ab") as file:
            file.write(bytes(3 << 20))

    calls = {
        "delete in portions": lambda: store.delete("docs/", prefix=True, in_portions=True),
        "cancel_all": store.queue("mail").cancel_all,
        "append to a file": append,
    }
    store.put_many([("docs/1", b""), ("docs/2", b"")])
    for _ in range(2):
        store.queue("mail").add()
    monkeypatch.setattr(kv, "DELETED_AT_ONCE", 1)
    before = store.range(limit=1).revision
    refuse_write(store, monkeypatch, refused)
    with pytest.raises(raftstate.NoLeaderError) as caught:
        calls[call]()
    assert caught.value.definite is (store.range(limit=1).revision == before)


@pytest.mark.in_clear
async def test_an_error_of_many_puts_is_not_definite_if_one_was_applied(url: str) -> None:
    async with raftstate.connect_async(url, timeout=60) as store:
        for puts in [Put("a", b"", lease=7)], [Put("a", b"", lease=7), Put("b", b"")]:
            with pytest.raises(raftstate.LeaseNotFoundError) as caught:
                await store._put_all(puts, None)
            assert caught.value.definite is (await store.get("b") is None)


def test_no_error_of_a_step_or_a_result_is_definite(store: Client) -> None:
    def pay() -> None:
        raise raftstate.ConflictError("after the payment")

    queue = store.queue("orders", retries=0)
    job = queue.add()
    with pytest.raises(raftstate.WaitTimeoutError) as late:
        job.result(timeout=0)
    queue.work(lambda job: pay(), until_empty=True)
    with pytest.raises(raftstate.ConflictError) as dead:
        job.result()
    with store.workflow("order").claim() as run, pytest.raises(raftstate.ConflictError) as failed:
        run.step("pay", pay)
    with store.lock("taken"), pytest.raises(raftstate.WaitTimeoutError) as taken:
        store.lock("taken").acquire(0)
    assert [each.value.definite for each in (late, dead, failed, taken)] == [False, False, False, True]


@pytest.mark.in_clear
@pytest.mark.parametrize("lease_id", [0xABC, 0x7123456789ABCDEF])
def test_a_lock_waits_for_etcds_keys_and_no_others(store: Client, lease_id: int) -> None:
    store.put("reports/42", b"", ttl=600)
    with store.lease(600, id=lease_id) as lease:
        store.put(f"reports/{lease_id:x}", b"go", lease=lease)
        with pytest.raises(raftstate.WaitTimeoutError):
            store.lock("reports").acquire(0)
        with store.election("reports").observe() as leaders:
            assert next(leaders).value == b"go"
    with store.lock("reports", timeout=0):
        pass
