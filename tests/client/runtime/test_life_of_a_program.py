"""Calls from unusual places: at the end of the process, and from signal handlers, finalizers, other event
loops and greenlets.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import raftstate
from raftstate._util.threads import OwnThread
from raftstate.engines.embedded import node as embedded_node
from raftstate.server.storage.log.writer import LogWriter

HANG_S = 60


@pytest.fixture(params=["embedded", "cluster"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "cluster":
        return request.getfixturevalue("node").url
    return f"embedded:{tmp_path / 's'}"


async def run(script: str, url: str) -> list[str]:
    """Run a program and return what it printed."""
    command = [sys.executable, "-c", script, url]
    done = await asyncio.to_thread(
        subprocess.run, command, capture_output=True, text=True, timeout=HANG_S, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


# ---- the end of the process

AFTER_THE_LAST_LINE = """
import atexit, sys, threading
import raftstate

def use(where):
    store.put("k", where.encode())
    print(where, store.range(start="k").count)

atexit.register(use, "a function of atexit")
store = raftstate.connect(sys.argv[1])
store.put("k", b"first")

def work():
    threading.main_thread().join()
    use("a thread")

threading.Thread(target=work).start()
"""


@pytest.mark.gate
async def test_threads_and_functions_of_atexit_can_still_use_the_store(url: str) -> None:
    assert await run(AFTER_THE_LAST_LINE, url) == ["a thread 1", "a function of atexit 1"]


LARGE_CHECKPOINTS = """
import asyncio, sys, threading
import raftstate

store = raftstate.connect(sys.argv[1])
state = {"text": "x" * 200_000}

async def use_asyncio():
    async with raftstate.connect_async(sys.argv[1]) as other:
        await other.workflow("b").checkpoint(state)
        return await other.workflow("b").restore()

def work():
    threading.main_thread().join()
    store.workflow("a").checkpoint(state)
    print(store.workflow("a").restore().state == state, asyncio.run(use_asyncio()).state == state)

threading.Thread(target=work).start()
"""


@pytest.mark.slow
async def test_large_states_can_be_saved_and_restored_after_the_last_line_too(tmp_path: Path) -> None:
    assert await run(LARGE_CHECKPOINTS, f"embedded:{tmp_path / 's'}") == ["True True"]


FIRST_USE_AFTER_THE_LAST_LINE = """
import asyncio, sys, threading
import raftstate

async def use_asyncio():
    async with raftstate.connect_async(sys.argv[1]) as store:
        return await store.get("k")

def use_threads():
    with raftstate.connect(sys.argv[1]) as store:
        return store.get("k")

def work():
    threading.main_thread().join()
    try:
        print(USE)
    except raftstate.FailedPreconditionError as error:
        print(error)

threading.Thread(target=work).start()
"""


# Each use has a process of its own. If one event loop follows another at once, grpcio may log that the first
# one is closed, because it has had calls that were cancelled at the end.
@pytest.mark.gate
@pytest.mark.parametrize("use", ["asyncio.run(use_asyncio())", "use_threads()"])
async def test_a_store_can_be_opened_after_the_last_line_or_the_error_says_what_to_do(
    url: str, use: str
) -> None:
    [told] = await run(FIRST_USE_AFTER_THE_LAST_LINE.replace("USE", use), url)
    assert told == "None" or (sys.version_info >= (3, 12) and "connect before" in told)


REGISTERED_TOO_EARLY = """
import atexit, sys

@atexit.register
def use():
    try:
        store.put("k", b"v")
    except raftstate.ClosedError as error:
        print(error)

import raftstate
store = raftstate.connect(sys.argv[1])
store.put("k", b"v")
"""


@pytest.mark.gate
async def test_the_error_of_an_atexit_function_that_runs_after_the_store_s_end_says_what_to_do(
    url: str,
) -> None:
    [told] = await run(REGISTERED_TOO_EARLY, url)
    assert "registered after `import raftstate`" in told


# ---- signal handlers

SIGNAL_AT_EACH_STEP = """
import signal, sys
import raftstate

store = raftstate.connect(sys.argv[1])
store.put("k", b"0")
left = 0

def count(frame, event, argument):
    global left
    left -= 1
    if left == 0:
        signal.raise_signal(signal.SIGTERM)

signal.signal(signal.SIGTERM, lambda *_: store.put("last words", b"x"))
steps = 0
while left <= 0:
    steps += 1
    left = steps
    sys.setprofile(count)
    store.put("k", b"1")
    sys.setprofile(None)
print(steps > 20, store.get("last words").value)
"""


@pytest.mark.gate
async def test_a_signal_handler_may_use_a_client_at_any_step_of_another_call(url: str) -> None:
    assert await run(SIGNAL_AT_EACH_STEP, url) == ["True b'x'"]


# ---- finalizers


def on_a_thread_of_the_store(call: Callable[[], object]) -> raftstate.RaftstateError | None:
    """Run `call` on a thread of the store, where the garbage collector may run a finalizer. Return the error
    that it raises."""
    raised: list[raftstate.RaftstateError | None] = []

    def run() -> None:
        try:
            call()
            raised.append(None)
        except raftstate.RaftstateError as error:
            raised.append(error)

    thread = OwnThread("raftstate-test", run)
    thread.start()
    thread.join(HANG_S)
    [outcome] = raised
    return outcome


async def test_a_call_on_one_of_the_store_s_own_threads_is_refused_at_once(url: str) -> None:
    def use() -> None:
        with raftstate.connect(url) as store:
            store.put("k", b"v")
            refused = on_a_thread_of_the_store(lambda: store.delete("k"))
            assert isinstance(refused, raftstate.FailedPreconditionError)
            assert "finalizers" in refused.message
            assert store.get("k") is not None

    await asyncio.to_thread(use)


def test_a_client_can_be_closed_on_the_thread_that_writes_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = raftstate.connect(f"embedded:{tmp_path / 's'}", timeout=2)
    [node] = [thread for thread in threading.enumerate() if thread.name == "raftstate-node"]
    write = LogWriter._write

    def close_first(writer: LogWriter, appends: list[Any]) -> Any:
        store.close()  # the node can't stop before this thread has ended
        return write(writer, appends)

    monkeypatch.setattr(LogWriter, "_write", close_first)
    with suppress(raftstate.RaftstateError):
        store.put("k", b"v")
    node.join(HANG_S)
    assert not node.is_alive()


# ---- other event loops


async def test_an_async_client_can_be_closed_after_its_loop_has_ended(url: str) -> None:
    def use() -> None:
        client = raftstate.connect_async(url)
        asyncio.run(client_put(client))
        asyncio.run(client_put(client))
        asyncio.run(client.close())
        asyncio.run(client.close())
        with pytest.raises(raftstate.ClosedError):
            asyncio.run(client_put(client))
        next_client = raftstate.connect_async(url)  # the embedded store was released
        asyncio.run(client_put(next_client))
        asyncio.run(next_client.close())

    await asyncio.to_thread(use)


async def test_an_async_client_can_be_closed_from_another_loop_while_its_own_runs(node):
    client = node.connect()
    await client.put("k", b"v")
    await asyncio.to_thread(lambda: asyncio.run(client.close()))
    assert node.machine.session_count == 0


@pytest.mark.parametrize("stands_still", [False, True])
async def test_an_async_client_can_be_closed_from_another_loop_while_its_own_ends(
    url: str, tmp_path: Path, stands_still: bool
) -> None:
    client = raftstate.connect_async(url)
    has_used, may_end, is_closed = threading.Event(), threading.Event(), threading.Event()

    async def use() -> None:
        await client.put("k", b"v")
        has_used.set()
        may_end.wait()

    def run_loop() -> None:
        with asyncio.Runner() as runner:  # cancels all tasks at its end
            runner.run(use())
            if stands_still:
                is_closed.wait()

    thread = threading.Thread(target=run_loop)
    thread.start()
    await asyncio.to_thread(has_used.wait)
    closing = asyncio.create_task(client.close())
    await asyncio.sleep(0)
    may_end.set()
    try:
        async with asyncio.timeout(HANG_S):
            await closing
    finally:
        is_closed.set()
        await asyncio.to_thread(thread.join)
    assert tmp_path / "s" not in embedded_node._nodes.open


async def client_put(client: raftstate.AsyncClient) -> None:
    await client.put("k", b"v")


# ---- greenlets


@pytest.mark.parametrize(
    ("module", "patches", "advice"),
    [
        (
            "gevent.monkey",
            {"is_module_patched": lambda name: name == "threading"},
            "thread=False, queue=False",
        ),
        ("gevent.monkey", {"is_module_patched": lambda name: name == "queue"}, "thread=False, queue=False"),
        (
            "eventlet.patcher",
            {"is_monkey_patched": lambda name: name == "thread"},
            "monkey_patch(thread=False)",
        ),
    ],
)
@pytest.mark.parametrize("connect", [raftstate.connect, raftstate.connect_async])
def test_a_process_whose_threads_are_greenlets_is_refused_when_it_connects(
    connect: Callable[[str], object],
    module: str,
    patches: dict[str, Callable[[str], bool]],
    advice: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, module, SimpleNamespace(**patches))  # type: ignore[arg-type]
    with pytest.raises(raftstate.FailedPreconditionError) as refused:
        connect("127.0.0.1:1")
    assert "gthread" in refused.value.message
    assert advice in refused.value.message


def test_a_client_that_was_made_before_threads_were_replaced_is_refused_at_its_first_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = raftstate.connect("127.0.0.1:1")
    patched = SimpleNamespace(is_module_patched=lambda _: True)
    monkeypatch.setitem(sys.modules, "gevent.monkey", patched)  # type: ignore[arg-type]
    with pytest.raises(raftstate.FailedPreconditionError, match="gevent"):
        store.put("k", b"v")
