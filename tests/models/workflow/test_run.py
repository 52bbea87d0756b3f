"""Tests claimed workflows: one worker at a time executes the steps, and each step is done once."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Coroutine
from typing import Any
from unittest.mock import Mock

import pytest

import raftstate
from raftstate.models.base.claim import Claim
from raftstate.models.base.tuples import pack
from raftstate.models.workflow.steps import list_steps


def test_finished_steps_are_not_repeated_after_a_failure(store: raftstate.Client) -> None:
    done: list[str] = []
    fails = True

    def load(name: str, *, size: int) -> dict[str, object]:
        if name == "b" and fails:
            raise OSError("no network")
        done.append(name)
        return {"name": name, "size": size}

    def work() -> list[dict[str, object]]:
        with store.workflow("ingest").claim() as run:
            found = [run.step(f"load {name}", load, name, size=3) for name in "abc"]
            run.checkpoint(found)
            return found

    with pytest.raises(OSError, match="no network"):
        work()
    assert done == ["a"]
    fails = False
    results = [work(), work()]
    assert done == ["a", "b", "c"]
    assert results == [[{"name": name, "size": 3} for name in "abc"]] * 2
    restored = store.workflow("ingest").restore()
    assert restored is not None
    assert restored.state == results[0]


def test_a_step_returns_the_same_result_at_first_as_after_a_restart(store: raftstate.Client) -> None:
    with store.workflow("w").claim() as run:
        assert run.step("pair", lambda: (1, None)) == [1, None]
        assert run.step("nothing", lambda: None) is None
        with pytest.raises(raftstate.InvalidArgumentError, match="a name of its own"):
            run.step("pair", lambda: (2, None))
        with pytest.raises(raftstate.InvalidArgumentError, match="can't save result"):
            run.step("set", lambda: {1})
        assert run.step("set", lambda: [1]) == [1]  # the first attempt failed, so the name may be used again
    with store.workflow("w").claim() as run:
        assert run.step("nothing", lambda: 1 / 0) is None


def test_results_with_checkpoint_are_stored_atomically_with_the_next_checkpoint(
    store: raftstate.Client,
) -> None:
    done: list[str] = []

    def load(name: str) -> str:
        done.append(name)
        return name

    def work(error: Exception | None = None) -> int:
        with store.workflow("w").claim() as run:
            together = run.with_options(with_checkpoint=True)
            loaded = [together.step(name, load, name) for name in "ab"]
            if error is not None:
                raise error
            made = run.checkpoint(loaded, events=[{"type": "loaded"}])
            together.step("c", load, "c")
            return made.revision

    with pytest.raises(OSError, match="no network"):
        work(OSError("no network"))
    assert (done, store.workflow("w").steps()) == (["a", "b"], [])
    revision = work()
    assert done == ["a", "b", "a", "b", "c"]
    steps = {step.name: step.revision for step in store.workflow("w").steps()}
    assert steps == {"a": revision, "b": revision, "c": revision + 1}
    work()
    assert done == ["a", "b", "a", "b", "c"]


def test_deleting_the_workflow_discards_results_that_wait_for_a_checkpoint(
    store: raftstate.Client,
) -> None:
    with store.workflow("w").claim() as run:
        run.with_options(with_checkpoint=True).step("a", lambda: 1)
        run.delete()
    assert [row.key for row in store.range(prefix="").kvs] == [pack(("workflow life", "w"))]


def test_results_that_wait_for_a_checkpoint_are_refused_after_the_end_of_the_claim(
    store: raftstate.Client,
) -> None:
    def work() -> None:
        with store.workflow("w").claim() as run:
            run.with_options(with_checkpoint=True).step("a", lambda: 1)
            store.workflow("w").delete()

    with pytest.raises(raftstate.ConflictError, match="the claim of this worker has ended"):
        work()
    assert [row.key for row in store.range(prefix="").kvs] == [pack(("workflow life", "w"))]


def test_a_second_worker_waits_for_the_claim_of_the_first(store: raftstate.Client) -> None:
    with store.workflow("w").claim() as first:
        with pytest.raises(
            raftstate.DeadlineError, match=f"claimed by process {os.getpid()} on .* after 0.1 s"
        ):
            store.workflow("w").claim(timeout=0.1).__enter__()
        with store.workflow("other").claim():
            pass
        tokens: list[int] = []

        def wait() -> None:
            with store.workflow("w").claim() as second:
                tokens.append(second.token)

        thread = threading.Thread(target=wait)
        thread.start()
        first.step("a", lambda: 1)
        assert not tokens
    thread.join(20)
    assert tokens[0] > first.token


def test_a_claim_with_timeout_zero_takes_only_a_free_workflow(store: raftstate.Client) -> None:
    with store.workflow("w").claim(timeout=0) as run:
        run.checkpoint(1)
        told = f"workflow 'w' is still claimed by process {os.getpid()} on .* after 0 s"
        with pytest.raises(raftstate.DeadlineError, match=told), store.workflow("w").claim(timeout=0):
            raise AssertionError("two workers have it")
    with store.workflow("w").claim(timeout=0) as run:
        assert run.token


def test_a_worker_can_not_change_the_workflow_after_the_end_of_its_claim(store: raftstate.Client) -> None:
    called: list[int] = []

    def lose() -> int:
        [lease] = store.leases()
        store.lease(id=lease.id).revoke()
        return 2

    with store.workflow("w").claim() as run:
        run.step("kept", lambda: 1)
        run.checkpoint("kept")
        with pytest.raises(raftstate.ConflictError, match="this worker has lost"):
            run.step("lost", lose)
        with pytest.raises(raftstate.ConflictError):
            run.checkpoint("late")
        with pytest.raises(raftstate.ConflictError):
            run.step("late", lambda: called.append(1))
    assert not called
    with store.workflow("w").claim() as other:
        assert other.step("kept", lambda: 3) == 1
        assert other.step("lost", lambda: 3) == 3
        restored = other.restore()
        assert restored is not None
        assert restored.state == "kept"


async def test_the_error_for_a_lost_claim_tells_that_the_event_loop_stood_still(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with raftstate.connect_async(url) as store:
        loop = asyncio.get_running_loop()
        now_s = loop.time
        for still_s, expected in (
            (1, "may have it: nothing"),
            (30, r"stood still for \d\d\.\d s.*to_thread\(\)"),
        ):
            async with store.workflow("w").claim() as run:

                def block(still_s: int = still_s) -> None:
                    monkeypatch.setattr(loop, "time", lambda: now_s() + still_s)

                await store.delete(pack(("workflow", "w", "owner")))  # nobody has renewed its lease
                with pytest.raises(raftstate.ConflictError, match=expected):
                    await run.step("slow", block)


@pytest.mark.gate
def test_old_checkpoints_are_deleted_and_the_others_still_restore(store: raftstate.Client) -> None:
    workflow = store.workflow("w")
    states = [{"turns": list(range(1_000 + number))} for number in range(40)]
    made = {workflow.checkpoint(state).id: state for state in states}
    assert workflow.prune(3) >= 36
    left = workflow.list()
    assert 3 <= len(left) <= 4  # the base of a kept checkpoint may stay, too
    for checkpoint in left:
        restored = workflow.restore(checkpoint.id)
        assert restored is not None
        assert restored.state == made[checkpoint.id]
    assert workflow.prune(3) == 0
    assert store.workflow("none").prune(1) == 0


async def test_checkpoints_saved_during_a_prune_can_be_restored(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with raftstate.connect_async(url) as store:
        writer, other, pruner = (store.workflow("w") for _ in range(3))
        first = await writer.checkpoint({"a": list(range(1_000))})
        await other.checkpoint({"b": list(range(1_000, 2_000))})
        await other.checkpoint({"c": list(range(2_000, 3_000))})
        await writer.restore(first.id)
        look = pruner._rows.ids
        kinds = []

        async def late(timeout: float | None) -> list[str]:
            found = await look(timeout)
            for extra in range(2):
                kinds.append((await writer.checkpoint({"a": list(range(1_001 + extra))})).kind)
                await writer.restore(first.id)
            return found

        monkeypatch.setattr(pruner._rows, "ids", late)
        assert await pruner.prune(1) == 2
        # The prune forbids new deltas to the first checkpoint. The first two were saved before that.
        assert kinds == ["delta", "delta", "base", "base"]
        left = await store.workflow("w").list()
        assert len(left) == 5
        for checkpoint in left:
            assert await store.workflow("w").restore(checkpoint.id) is not None


@pytest.mark.gate
async def test_a_prune_finishes_although_writers_never_pause(url: str) -> None:
    async with raftstate.connect_async(url) as store:
        is_pruned = False
        state = [f"line {number}" for number in range(1_000)]

        async def save_on(name: str) -> None:
            workflow = store.workflow("w")
            while not is_pruned:
                await workflow.checkpoint([*state, name])

        writers = [asyncio.create_task(save_on(name)) for name in "abc"]
        pruner = store.workflow("w")
        while len(await pruner.list()) < 30:
            pass
        deleted = [await pruner.prune(2) for _ in range(5)]
        is_pruned = True
        await asyncio.gather(*writers)
        assert deleted[0] >= 28
        for checkpoint in await pruner.list():
            restored = await store.workflow("w").restore(checkpoint.id)
            assert restored is not None
            assert restored.state[:-1] == state


async def test_restore_continues_with_the_newest_checkpoint_if_the_one_it_found_is_deleted(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with raftstate.connect_async(url) as store:
        writer, reader = store.workflow("w"), store.workflow("w")
        await writer.checkpoint(list(range(1_000)))
        load = reader._rows.load
        states = [[1], [2]]

        async def late(found: str, *args: Any) -> object:
            if states:
                await writer.checkpoint(states.pop(0))
                await store.delete(writer._rows.key(found))
            return await load(found, *args)

        monkeypatch.setattr(reader._rows, "load", late)
        restored = await reader.restore()
        assert restored is not None
        assert restored.state == [2]


def test_a_worker_can_not_recreate_a_deleted_workflow(store: raftstate.Client) -> None:
    with store.workflow("w").claim() as run:
        run.step("a", lambda: 1)
        run.checkpoint("a")
        store.workflow("w").delete()
        with pytest.raises(raftstate.ConflictError):
            run.checkpoint("b")
        with pytest.raises(raftstate.ConflictError):
            run.step("b", lambda: 1)
        with pytest.raises(raftstate.ConflictError):
            run.delete()
    assert store.workflow("w").restore() is None
    with store.workflow("w").claim() as again:
        assert again.step("a", lambda: 2) == 2


def test_a_failed_step_is_retried_as_often_as_requested(store: raftstate.Client) -> None:
    calls: list[int] = []

    def flaky(fails: int) -> int:
        calls.append(fails)
        if len(calls) <= fails:
            raise OSError(f"attempt {len(calls)}")
        return len(calls)

    with store.workflow("w").claim() as run:
        patient = run.with_options(retries=2, wait=0.001)
        assert patient.step("a", flaky, 2) == 3
        calls.clear()
        with pytest.raises(OSError, match="attempt 3"):
            patient.step("b", flaky, fails=9)
        calls.clear()
        with pytest.raises(OSError, match="attempt 1"):
            run.step("b", flaky, 1)
        with pytest.raises(raftstate.InvalidArgumentError, match="was begun by this run"):
            run.step("a", flaky, 0)
        with pytest.raises(
            raftstate.InvalidArgumentError, match="wait must be a number of seconds from 0 up, got -1"
        ):
            run.with_options(wait=-1)


def test_a_function_that_takes_too_long_is_not_retried(store: raftstate.Client) -> None:
    released = threading.Event()
    calls: list[int] = []

    def hang() -> None:
        calls.append(1)
        released.wait(30)

    with store.workflow("w").claim() as run:
        hasty = run.with_options(timeout=0.05, retries=5)
        with pytest.raises(raftstate.DeadlineError, match=r"step 'a' took longer than 0\.05 s"):
            hasty.step("a", hang)
        released.set()
        assert run.with_options(timeout=30).step("a", lambda: "done") == "done"
    assert calls == [1]


async def test_a_coroutine_that_takes_too_long_is_cancelled_and_retried(url: str) -> None:
    calls: list[str] = []

    async def hang() -> str:
        calls.append("begun")
        if len(calls) == 1:
            await asyncio.Event().wait()
        return "done"

    async with raftstate.connect_async(url) as store, store.workflow("w").claim() as run:
        assert await run.with_options(timeout=0.05, retries=1, wait=0).step("a", hang) == "done"
        with pytest.raises(raftstate.DeadlineError, match="step 'b' took longer"):
            await run.with_options(timeout=0.01).step("b", asyncio.Event().wait)
        assert await run.with_options(timeout=30).step("c", asyncio.to_thread, max, 1, 2) == 2
    assert len(calls) == 2


def test_a_kept_error_is_the_final_result_of_a_step(store: raftstate.Client) -> None:
    def pay() -> None:
        raise ValueError("card declined")

    message = "step 'pay' has failed for good: ValueError: card declined"
    for kind in (ValueError, type(None)):
        with store.workflow("w").claim() as run:
            with pytest.raises(raftstate.StepFailedError, match=message) as caught:
                run.with_options(keep_errors=ValueError, retries=3).step("pay", pay)
            assert type(caught.value.__cause__) is kind
    assert [(step.name, step.error) for step in store.workflow("w").steps()] == [("pay", "ValueError")]


def test_a_strict_run_refuses_to_repeat_a_renamed_step(store: raftstate.Client) -> None:
    with store.workflow("w").claim(strict=True) as run:
        assert [run.step(name, lambda: 1) for name in ("list", "charge card")] == [1, 1]
    with store.workflow("w").claim(strict=True) as run:
        assert run.step("list", lambda: 2) == 1
        with pytest.raises(
            raftstate.FailedPreconditionError,
            match="step 'charge' of workflow 'w' has no result, but 'charge card' has one",
        ):
            run.step("charge", lambda: 2)
        assert run.step("charge card", lambda: 2) == 1
        assert run.step("charge", lambda: 2) == 2
    with store.workflow("w").claim() as run:
        assert run.step("new", lambda: 3) == 3


async def test_a_strict_run_lists_the_stored_steps_once_whatever_options_it_gets(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    listed = Mock(side_effect=list_steps)
    monkeypatch.setattr("raftstate.models.workflow.run.list_steps", listed)
    async with raftstate.connect_async(url) as store, store.workflow("w").claim(strict=True) as run:
        for number in range(3):
            await run.with_options(retries=1).step(f"{number}", max, 1, 2)
    assert listed.call_count == 1


async def test_steps_may_be_coroutines_and_run_concurrently(url: str) -> None:
    async def double(number: int) -> int:
        await asyncio.sleep(0)
        return 2 * number

    async with raftstate.connect_async(url) as store:
        for _ in range(2):
            async with store.workflow("w").claim() as run:
                results = await asyncio.gather(
                    *(run.step(f"{number}", double, number) for number in range(10))
                )
                assert results == [2 * number for number in range(10)]
                assert await run.step("plain", max, 1, 2) == 2


async def test_a_step_can_not_be_started_twice_at_the_same_time(url: str) -> None:
    done: list[int] = []

    async def work() -> None:
        await asyncio.sleep(0)
        done.append(1)

    async with raftstate.connect_async(url) as store, store.workflow("w").claim() as run:
        outcomes = await asyncio.gather(run.step("a", work), run.step("a", work), return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [type(None), raftstate.InvalidArgumentError]
    assert done == [1]


async def test_a_waiting_worker_tries_once_even_if_the_claims_revision_is_compacted(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts: list[Claim] = []
    attempt = Claim._try_take

    async def note(claim: Claim) -> object:
        attempts.append(claim)
        return await attempt(claim)

    async with raftstate.connect_async(url) as store, store.workflow("w").claim():
        await store.put("k", b"")
        await store.compact((await store.put("k", b"")).revision)
        monkeypatch.setattr(Claim, "_try_take", note)
        with pytest.raises(raftstate.DeadlineError):
            await store.workflow("w").claim(timeout=0.5).__aenter__()
    assert len(attempts) == 1


async def test_a_store_error_is_raised_while_waiting_for_a_claim(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def late(*_: object) -> None:
        raise raftstate.DeadlineError("no answer")

    async with raftstate.connect_async(url) as store, store.workflow("w").claim():
        monkeypatch.setattr(Claim, "_watch_for_change", late)
        with pytest.raises(raftstate.DeadlineError, match="no answer"):
            await store.workflow("w").claim().__aenter__()


async def test_a_worker_keeps_waiting_if_the_lease_of_its_attempt_has_ended(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ended(*_: object) -> None:
        raise raftstate.LeaseNotFoundError("it has ended")

    async with raftstate.connect_async(url) as store, store.workflow("w").claim():
        monkeypatch.setattr(raftstate.AsyncLease, "__aexit__", ended)
        with pytest.raises(raftstate.DeadlineError, match="still claimed"):
            await store.workflow("w").claim(timeout=0.2).__aenter__()


def test_a_claim_can_be_entered_only_once_and_not_nested(store: raftstate.Client) -> None:
    claim = store.workflow("w").claim(timeout=5)
    with claim as run:
        with pytest.raises(raftstate.FailedPreconditionError, match="make a new claim"):
            claim.__enter__()
        with pytest.raises(raftstate.FailedPreconditionError, match="has a claim"):
            run.claim()
    with pytest.raises(raftstate.FailedPreconditionError, match="make a new claim"):
        claim.__enter__()


def test_a_timeout_that_is_not_a_number_is_refused_before_any_work(store: raftstate.Client) -> None:
    minute: Any = "1m"
    told = "timeout must be a number of seconds from 0 up, got '1m'"
    with pytest.raises(raftstate.InvalidArgumentError, match=told):
        store.workflow("w").claim(timeout=minute)
    with store.workflow("w").claim() as run, pytest.raises(raftstate.InvalidArgumentError, match=told):
        run.with_options(timeout=minute)


async def test_a_step_without_a_function_is_refused_with_an_example(url: str) -> None:
    async def load(name: str) -> str:
        return name

    takes = r"step 'a' takes a function and then its arguments, as in step\('a', load, path\); got "
    async with raftstate.connect_async(url) as store, store.workflow("w").claim() as run:
        coroutine = load("x")
        with pytest.raises(raftstate.InvalidArgumentError, match=takes + "<coroutine"):
            await run.step("a", coroutine)  # type: ignore[call-overload]
        assert await run.step("a", load, await coroutine) == "x"
    with raftstate.connect(url) as threads, threads.workflow("v").claim() as sync_run:
        with pytest.raises(raftstate.InvalidArgumentError, match=takes + "{'name'"):
            sync_run.step("a", {"name": "x"})  # type: ignore[arg-type]
        with pytest.raises(raftstate.InvalidArgumentError, match="step 'a' got a coroutine function"):
            sync_run.step("a", load, "x")
        assert sync_run.step("a", str, "x") == "x"


def test_names_may_be_long(store: raftstate.Client) -> None:
    names = ["s" * 100, "s" * 256, "\0" * 100, "\0" * 256, "s" * 10_000]
    for _ in range(2):
        with store.workflow("w" * 256).claim() as run:
            assert [run.step(name, lambda: name) for name in names] == names  # noqa: B023


def test_an_interrupt_right_after_taking_the_claim_releases_it(store: raftstate.Client) -> None:
    claim = store.workflow("w").claim()
    run = claim._run

    def interrupted(call: Coroutine[object, object, object]) -> None:
        run(call)
        claim._run = run
        raise KeyboardInterrupt

    claim._run = interrupted
    with pytest.raises(KeyboardInterrupt):
        claim.__enter__()
    with store.workflow("w").claim(timeout=5):
        pass


WORKER = """
import json, os, sys
import raftstate

url, ttl = sys.argv[1:]
with raftstate.connect(url, timeout=30) as store, store.workflow("w").claim(ttl=int(ttl)) as run:
    for number in range(50):
        print(json.dumps([number, run.step(f"step {number}", lambda: os.urandom(8).hex())]), flush=True)
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "kills", [2, pytest.param(200, marks=[pytest.mark.prove, pytest.mark.timeout(1_800)])]
)
def test_results_never_change_even_if_workers_are_killed_repeatedly(url: str, kills: int) -> None:
    rng = random.Random(kills)
    results: dict[int, str] = {}
    for kill in itertools.count(1):
        # A new worker waits until the claim of the killed one expires, so killed workers get a short TTL. The
        # last worker gets a long one, so that it keeps its claim even on a slow machine.
        ttl = "1" if kill <= kills else "30"
        with subprocess.Popen(
            [sys.executable, "-c", WORKER, url, ttl], stdout=subprocess.PIPE, text=True
        ) as worker:
            assert worker.stdout is not None
            stops_at = rng.randrange(51) if kill <= kills else 51
            for told, line in enumerate(worker.stdout):
                number, result = json.loads(line)
                assert results.setdefault(number, result) == result
                if told == stops_at:
                    worker.send_signal(signal.SIGKILL)
        if kill > kills:
            break
    assert worker.returncode == 0
    assert sorted(results) == list(range(50))


def test_a_step_tells_how_long_it_took(store: raftstate.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Mock(**{"monotonic.return_value": 100.0})
    monkeypatch.setattr("raftstate.models.base.steps.runner.time", clock)
    with store.workflow("w").claim(ttl=600) as run:
        run.step("slow", lambda: clock.configure_mock(**{"monotonic.return_value": 107.5}))
        run.step("quick", int)
    assert [step.seconds for step in store.workflow("w").steps()] == [7.5, 0]


def test_each_failed_attempt_of_a_step_is_stored(store: raftstate.Client) -> None:
    workflow, errors = store.workflow("w"), [KeyError("first"), KeyError("second")]

    def send() -> None:
        if errors:
            raise errors.pop(0)

    with workflow.claim(ttl=600) as run:
        run.with_options(retries=2, wait=0).step("send", send)
    attempts = workflow.failed_attempts()
    told = [(each.step, each.number, each.error) for each in attempts]
    assert told == [("send", 1, "KeyError: 'first'"), ("send", 2, "KeyError: 'second'")]
    assert "raise errors.pop(0)" in attempts[0].traceback
    assert attempts[1].revision < workflow.steps()[0].revision
    workflow.delete()
    assert workflow.failed_attempts() == []
