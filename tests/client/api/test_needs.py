"""A put that needs a key, from the client to a real store."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftstate import AsyncClient, Get, InvalidArgumentError, NeededKeyMissingError, Put, where
from tests.support.etcd_server import EtcdServer, needs_etcd


@pytest.fixture(
    params=["embedded", pytest.param("etcd", marks=[needs_etcd, pytest.mark.processes, pytest.mark.slow])]
)
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "embedded":
        yield f"embedded:{tmp_path}"
        return
    with EtcdServer(tmp_path) as server:
        yield server.url


async def test_puts_and_transactions_run_only_while_the_key_exists(store: AsyncClient) -> None:
    with pytest.raises(InvalidArgumentError, match="needs"):
        await store.put("a", b"", needs="")
    await store.put("key", b"")
    await store.put("a", b"1", needs="key")
    assert (await store.put("a", b"2", needs="key", prev_kv=True)).prev_kv.value == b"1"
    txn = store.txn().when(where("a").missing()).then(Put("a", b"3", needs="key")).otherwise(Get("a"))
    done = await txn.commit()
    assert (done.succeeded, done[0].value) == (False, b"2")

    await store.delete("key")
    with pytest.raises(NeededKeyMissingError) as refused:
        await store.put("a", b"4", needs="key")
    assert (refused.value.definite, refused.value.field) == (True, "needs")
    with pytest.raises(NeededKeyMissingError):
        await store.txn().then(Put("b", b"")).otherwise(Put("a", b"5", needs="key")).commit()
    assert [(pair.key, pair.value) async for pair in store.scan()] == [(b"a", b"2")]


async def test_nothing_is_committed_together_if_the_key_goes_meanwhile(store: AsyncClient) -> None:
    async def write(both) -> None:
        await both.put("a", b"", needs="key")
        await store.delete("key")

    await store.put("key", b"")
    with pytest.raises(NeededKeyMissingError):
        await store.together(write)
    assert await store.get("a") is None
