"""Every call to another thread's event loop gets a result or an error, even if the loop ends meanwhile."""

from __future__ import annotations

import asyncio
import gc
import threading
import weakref
from collections.abc import Iterator

import pytest

from raftstate._util.loop_calls import Call, CallQueue, Outcome
from raftstate.errors import ClosedError


class Loop:
    """An event loop on a thread."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.entrance = CallQueue(self.loop, lambda: ClosedError("over"))
        self.thread = threading.Thread(target=self._run)
        self.thread.start()

    def _run(self) -> None:
        self.loop.run_forever()
        self.loop.close()

    def close(self) -> None:
        closing = Call(self.entrance.close())
        closing.when_known(self.loop.stop)
        self.entrance.begin(closing)
        self.thread.join()


@pytest.fixture
def other() -> Iterator[Loop]:
    other = Loop()
    yield other
    if other.thread.is_alive():
        other.close()


async def answer(result: int) -> int:
    await asyncio.sleep(0)
    if result < 0:
        raise ValueError(result)
    return result


def test_a_thread_gets_the_result_or_the_error(other: Loop) -> None:
    for result in (1, -1):
        call = Call(answer(result))
        other.entrance.begin(call)
        if result > 0:
            assert call.result() == result
        else:
            with pytest.raises(ValueError, match="-1"):
                call.result()


async def test_coroutines_on_another_loop_get_the_result(other: Loop) -> None:
    call = Call(answer(7))
    other.entrance.begin(call)
    assert await asyncio.gather(await_(call), await_(call)) == [7, 7]


async def await_(outcome: Outcome[int]) -> int:
    return await outcome


def test_a_call_after_the_end_of_the_loop_fails(other: Loop) -> None:
    other.close()
    call = Call(answer(1))
    other.entrance.begin(call)
    with pytest.raises(ClosedError, match="over"):
        call.result()


def test_each_call_fails_if_the_loop_ends_meanwhile(other: Loop) -> None:
    told: list[object] = []

    def work() -> None:
        while True:
            call = Call(answer(1))
            other.entrance.begin(call)
            try:
                call.result()
            except ClosedError as error:
                told.append(error)
                return

    threads = [threading.Thread(target=work, daemon=True) for _ in range(8)]
    for thread in threads:
        thread.start()
    other.close()
    for thread in threads:
        thread.join(30)
    assert len(told) == 8


async def test_cancelling_the_wait_cancels_the_call(other: Loop) -> None:
    cancelled = threading.Event()

    async def wait() -> None:
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            cancelled.set()
            raise

    call = Call(wait())
    other.entrance.begin(call)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await call
    assert await asyncio.to_thread(cancelled.wait, 30)


def test_a_call_that_was_cancelled_before_its_start_never_runs(other: Loop) -> None:
    call = Call(answer(1))
    call.cancel()
    other.entrance.begin(call)
    with pytest.raises(asyncio.CancelledError):
        call.result()


@pytest.mark.gate
def test_a_call_that_never_ran_is_not_kept_in_memory(other: Loop) -> None:
    call, later = Call(answer(1)), Call(answer(2))
    call.cancel()
    other.entrance.begin(call)
    other.entrance.begin(later)
    assert later.result() == 2
    left = weakref.ref(call)
    del call
    gc.collect()
    assert left() is None


async def test_an_outcome_that_is_known_keeps_nothing_of_those_who_ask_for_it() -> None:
    outcome: Outcome[int] = Outcome()
    outcome.succeed(7)
    assert (outcome.result(), await outcome) == (7, 7)
    assert not outcome._waiting
