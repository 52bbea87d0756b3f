"""Integrations while the nodes are silent. Each of their test files has a test with `silence`, too."""

from __future__ import annotations

from typing import Any

import pytest

import raftstate
from raftstate.errors import DeadlineError, NoLeaderError
from raftstate.integrations._shared import retry
from raftstate.integrations._shared.retry import RetryingStore, retry_s


class Silent:
    """A store that does not answer the first requests, and records the timeouts of all."""

    def __init__(self, *errors: Exception) -> None:
        self.errors = [*errors]
        self.timeouts: list[float | None] = []

    async def get(self, key: bytes, *, timeout: float | None = None) -> str:
        self.timeouts.append(timeout)
        if self.errors:
            raise self.errors.pop(0)
        return "found"

    async def put(self, key: bytes, value: bytes, *, timeout: float | None) -> None:
        self.timeouts.append(timeout)

    timeout_s, encryption, outside = 60, None, None

    def txn(self) -> Silent:
        return self

    def then(self, *operations: Any) -> Silent:
        return self

    when = otherwise = then

    async def commit(self, *, timeout: float | None) -> None:
        self.timeouts.append(timeout)


async def test_a_read_is_repeated_with_the_usual_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retry, "_PAUSE_S", 0)
    store = Silent(DeadlineError("late"), NoLeaderError("none"))
    assert await RetryingStore(store).get(b"k") == "found"
    assert store.timeouts == [None] * 3


@pytest.mark.parametrize(("wait_s", "timeout"), [(0, None), (60, 1.0)])
async def test_a_read_fails_when_the_time_is_over(wait_s: float, timeout: float | None) -> None:
    store = Silent(DeadlineError("late"))
    store.timeout_s = wait_s
    with pytest.raises(DeadlineError, match="late"):
        await RetryingStore(store).get(b"k", timeout=timeout)


async def test_other_errors_of_a_read_are_raised_at_once() -> None:
    with pytest.raises(raftstate.DataLossError, match="damaged"):
        await RetryingStore(Silent(raftstate.DataLossError("damaged"))).get(b"k")


async def test_a_write_is_sent_once_with_more_time_unless_it_has_a_timeout() -> None:
    store = Silent()
    retrying = RetryingStore(store)
    await retrying.put(b"k", b"v")
    await retrying.put(b"k", b"v", timeout=1)
    await retrying.txn().then().commit()
    await retrying.txn().then().commit(timeout=2)
    assert store.timeouts == [60, 1, 60, 2]


def test_a_client_with_a_short_timeout_wants_to_know_soon() -> None:
    assert [retry_s(each) for each in (0.5, 5, 30, 90)] == [0.5, 60, 60, 90]
