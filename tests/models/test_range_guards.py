"""On each engine, `together` notices deletes among listed keys, and no range delete takes encryption keys."""

from __future__ import annotations

from typing import Any

import pytest

import raftstate
from raftstate import Client, Delete, Put, Together, where
from raftstate.protocol.wrapped_keys import PREFIX
from tests.models import engines
from tests.support.etcd_server import needs_etcd
from tests.support.postgres_server import ON_POSTGRES
from tests.support.stores import emptied

shared_url = engines.shared_url
pytestmark = pytest.mark.parametrize(
    "shared_url",
    [
        "sqlite",
        pytest.param("embedded", marks=pytest.mark.gate),
        pytest.param("etcd", marks=[needs_etcd, pytest.mark.gate, pytest.mark.processes]),
        pytest.param("postgres", marks=ON_POSTGRES),
    ],
    indirect=True,
)


@pytest.fixture
def url(shared_url: str) -> str:
    return emptied(shared_url)


@pytest.mark.parametrize("limit", [None, 1], ids=["listed", "counted"])
def test_a_delete_just_before_the_commit_makes_the_function_run_again(
    store: Client, limit: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def after_bob(*arguments: Any) -> Any:
        await write(Delete("admins/bob"), None)
        return await write(*arguments)

    def resign(t: Together) -> None:
        if t.range(prefix="admins/", limit=limit).count > 1:
            t.delete("admins/ann")

    store.put_many([("admins/ann", b""), ("admins/bob", b"")])
    write = store._async._write
    monkeypatch.setattr(store._async, "_write", after_bob)
    store.together(resign)
    assert [row.key for row in store.range(prefix="admins/")] == [b"admins/ann"]


@pytest.mark.gate
@pytest.mark.parametrize("full_of", ["writes", "bytes", "listed keys"])
def test_a_commit_without_room_for_its_listed_keys_needs_consent_and_notices_a_delete(
    store: Client, url: str, full_of: str
) -> None:
    most_writes, most_bytes = (120, 1_550_000) if url.startswith("etcd") else (1_019, (8 << 20) - 1_000)
    values = {"writes": [b""] * most_writes, "bytes": [bytes(most_bytes)], "listed keys": [b""]}[full_of]
    count, counts = {"writes": 130, "bytes": 100, "listed keys": 1_100}[full_of], []
    store.put_many([(f"old/{number:0400}", b"") for number in range(count)])

    def change(t: Together) -> None:
        counts.append(t.range(prefix="old/").count)
        store.delete(f"old/{0:0400}")
        t.txn().then(*(Put(f"new/{number}", value) for number, value in enumerate(values))).commit()

    with pytest.raises(raftstate.InvalidArgumentError, match="guard_lists=False"):
        store.together(change)
    assert not store.range(prefix="new/")
    store.put(f"old/{0:0400}", b"")
    counts.clear()
    store.together(change, guard_lists=False)
    assert (counts, store.range(prefix="new/", count_only=True).count) == ([count, count - 1], len(values))


@pytest.mark.in_clear
def test_no_range_delete_takes_encryption_keys(store: Client) -> None:
    key, models = PREFIX + b"one", Delete(b"\x07", prefix=True)
    store.put(key, b"wrapped")
    for delete in (
        lambda: store.delete("", prefix=True),
        lambda: store.delete(b"\x07", prefix=True, in_portions=True),
        lambda: store.together(lambda t: t.delete(b"\x07", prefix=True)),
        store.txn().then(Put("a", b""), models).commit,
        store.txn().when(where("a").exists()).otherwise(models).commit,
    ):
        with pytest.raises(raftstate.FailedPreconditionError, match="holds encryption keys"):
            delete()
    assert store.txn().when(where("a").missing()).then(Put("a", b"")).otherwise(models).commit().succeeded
    assert (store.delete(PREFIX, range_end=key).deleted, store.delete(key).deleted) == (0, 1)
