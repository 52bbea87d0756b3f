"""What works on an etcd, what does not, and what raftstate leaves in it."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate import Put
from raftstate.engines.etcd.calls import RANGE
from raftstate.engines.etcd.members import Members
from tests.engines.etcd.shared import shared_etcd
from tests.support.etcd_server import needs_etcd

Call = Callable[[raftstate.AsyncClient], Awaitable[object]]


@needs_etcd
@pytest.mark.processes
@pytest.mark.parametrize(
    ("call", "error", "says"),
    [
        (lambda store: store.compact(1), raftstate.UnimplementedError, "--auto-compaction-retention"),
        (lambda store: store.status(), raftstate.UnimplementedError, "only nodes of raftstate"),
        (lambda store: store.erase_progress(1), raftstate.UnimplementedError, "only nodes of raftstate"),
        (
            lambda store: store.erase("app/a", keep_other_history=True),
            raftstate.UnimplementedError,
            "can't erase the history of one key",
        ),
        (
            lambda store: store.put("app/a", b"", needs="app/b"),
            raftstate.NeededKeyMissingError,
            "does not exist",
        ),
        (lambda store: store.members(), raftstate.UnimplementedError, "use etcdctl"),
        (lambda store: store.transfer_leader(), raftstate.UnimplementedError, "use etcdctl"),
        (
            lambda store: store.put("app/a", bytes(1_600_000)),
            raftstate.InvalidArgumentError,
            "1.5 MiB in one write, unless it was started with a higher --max-request-bytes",
        ),
        (lambda store: store.put("app/a", bytes(3_000_000)), raftstate.InvalidArgumentError, "1.5 MiB"),
        (
            lambda store: store.txn().then(*(Put(f"app/{number}", b"") for number in range(127))).commit(),
            raftstate.InvalidArgumentError,
            "126 operations in one list.*--max-txn-ops",
        ),
        (lambda store: store.put("app/a", b"", lease=(1 << 64) - 1), raftstate.LeaseNotFoundError, "lease"),
        (lambda store: store.lease(5, id=(1 << 64) - 1).grant(), raftstate.InvalidArgumentError, "ids up to"),
        (lambda store: store.put(b"\xff\xff", b""), raftstate.InvalidArgumentError, "raftstate's own"),
        (
            lambda store: store.get("app/a", revision=(1 << 64) - 1),
            raftstate.OutOfRangeError,
            "future revision",
        ),
    ],
)
async def test_calls_that_an_etcd_can_t_serve_are_refused_with_the_reason(
    store: raftstate.AsyncClient, call: Call, error: type[raftstate.RaftstateError], says: str
) -> None:
    with pytest.raises(error, match=says):
        await call(store)
    assert await store.get("app/a") is None


@needs_etcd
@pytest.mark.processes
async def test_a_transaction_may_have_126_operations(store: raftstate.AsyncClient) -> None:
    done = await store.txn().then(*(Put(f"app/{number}", b"") for number in range(126))).commit()
    assert len(done.responses) == 126
    done = (
        await store.txn()
        .then(*(Put(f"app/{number}", b"", needs="app/125") for number in range(125)))
        .commit()
    )
    assert len(done.responses) == 125


@pytest.mark.gate
@needs_etcd
@pytest.mark.processes
async def test_a_full_etcd_refuses_puts_and_leases_with_the_reason_and_takes_deletes(tmp_path: Path) -> None:
    with shared_etcd(tmp_path, options={"quota-backend-bytes": "2000000"}) as server:
        async with raftstate.connect_async(server.url, timeout=10) as store:
            stored: list[bytes] = []

            async def fill() -> None:
                for number in range(100):
                    await store.put(f"app/{number:02}", bytes(100_000))
                    stored.append(b"app/%02d" % number)

            with pytest.raises(raftstate.ResourceExhaustedError, match="space exceeded: compact"):
                await fill()
            assert [pair.key async for pair in store.scan(prefix="app/")] == stored
            assert (await store.delete("app/", prefix=True)).deleted == len(stored)
            with pytest.raises(raftstate.ResourceExhaustedError, match="space exceeded"):
                await store.lease(10).grant()
        async with raftstate.connect_async(server.url, timeout=10) as new:
            with pytest.raises(raftstate.ResourceExhaustedError, match="space exceeded"):
                await new.put("app/a", b"")


@needs_etcd
@pytest.mark.processes
async def test_a_watch_reads_only_the_keys_that_it_watches(
    store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    read: list[bytes] = []
    unary = Members.unary

    async def note(members: Members, address: str, method: Any, request: Any, *timeouts: Any) -> Any:
        if method is RANGE:
            read.append(request.key)
        return await unary(members, address, method, request, *timeouts)

    monkeypatch.setattr(Members, "unary", note)
    async with store.watch(prefix="app/jobs/"):
        assert read == [b"app/jobs/"]


def test_a_mirror_of_an_etcd_is_refused() -> None:
    with pytest.raises(raftstate.UnimplementedError, match="this store is an etcd"):
        raftstate.connect_async("etcd://127.0.0.1:1").mirror("app/a")


@pytest.mark.gate
@needs_etcd
@pytest.mark.processes
async def test_a_range_too_large_for_one_answer_comes_in_pages(store: raftstate.AsyncClient) -> None:
    for number in range(16):
        await store.put(f"app/{number:02}", bytes(1_400_000))
    page = await store.range(prefix="app/", limit=100)
    assert (0 < len(page) < 16, page.more, page.count) == (True, True, 16)
    assert len(await store.range(prefix="app/")) == 16
    assert [pair.key async for pair in store.scan(prefix="app/")] == [
        b"app/%02d" % number for number in range(16)
    ]
    # The deletion is done even if its answer can't be received.
    with pytest.raises(raftstate.IndefiniteError, match="the answer is too large"):
        await store.delete("app/", prefix=True, prev_kv=True)
    assert (await store.range(prefix="app/")).count == 0


@needs_etcd
@pytest.mark.processes
async def test_an_erase_deletes_the_key_and_says_that_the_history_stays(store: raftstate.AsyncClient) -> None:
    revision = (await store.put("app/a", b"1")).revision
    erased = await store.erase("app/a")
    assert (erased.deleted, erased.revision) == (True, 0)
    assert await store.get("app/a") is None
    assert await store.get("app/a", revision=revision) is not None


@needs_etcd
@pytest.mark.processes
async def test_raftstate_s_own_keys_in_an_etcd_are_hidden_and_removed_with_the_client(
    url: str, store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTSTATE_ETCD_USER", "root")  # only root may ask for all keys
    monkeypatch.setenv("RAFTSTATE_ETCD_PASSWORD", "root")
    async with raftstate.connect_async(url) as other, other.watch(prefix="") as watch:
        for _ in range(10):
            await other.put("app/a", b"")
        assert [(await watch.next()).key for _ in range(10)] == [b"app/a"] * 10
        assert [pair.key async for pair in other.scan()] == [b"app/a", b"other/kept", b"other/leased"]
        async with store.watch(
            prefix=b"\xff\xffraftstate/"
        ) as notes:  # only a watch of their prefix sees them
            await other.put("app/a", b"")
            assert (await notes.next()).key.startswith(b"\xff\xffraftstate/")
            assert (await watch.next()).key == b"app/a"
        session = other._connected().pipeline._session
        assert session is not None
        lease = other.lease(id=session.index)
        assert len((await lease.time_to_live(keys=True)).keys) == 11
    with pytest.raises(raftstate.LeaseNotFoundError):
        await store.lease(id=session.index).time_to_live()


@pytest.mark.slow
def test_the_etcd_modules_are_not_imported_for_another_store() -> None:
    program = (
        "import asyncio, sys, raftstate\n"
        "async def main():\n"
        "    async with raftstate.connect_async('127.0.0.1:1', timeout=0.01) as store:\n"
        "        try: await store.get('a')\n"
        "        except raftstate.NoLeaderError: pass\n"
        "asyncio.run(main())\n"
        "print([name for name in sys.modules if 'etcd' in name])"
    )
    told = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert told.stdout == "[]\n"


@needs_etcd
@pytest.mark.processes
def test_read_from_takes_an_address_of_the_url(url: str) -> None:
    with raftstate.connect(url, timeout=60) as store:
        store.read_from(store.endpoints[0].removeprefix("etcd://"))
        assert store.range(prefix="app/", consistency="local").node_id
