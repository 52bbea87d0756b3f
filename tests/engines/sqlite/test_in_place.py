"""A sync client reads on the calling thread, and leaves all that is unusual to its event loop."""

import asyncio
import os
import sqlite3
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count

import psutil
import pytest

import raftstate
from raftstate.engines.sqlite import cleanup, commands, transport
from raftstate.engines.sqlite.database import File
from raftstate.engines.sqlite.snapshot import Snapshot
from tests.support.waiting import until

pytestmark = pytest.mark.sqlite


@pytest.fixture
def store(tmp_path):
    with raftstate.connect(f"sqlite:///{tmp_path}/state.db", keys=False) as store:
        store.put("k", b"1")
        store.get("k")  # the loop opens the connection that threads borrow
        yield store


@pytest.fixture
def readers(monkeypatch):
    """The threads that have begun a read."""
    threads = []
    check = File.check

    def note(self, state):
        if type(state) is Snapshot:  # the writer's is a subclass
            threads.append(threading.current_thread())
        check(self, state)

    monkeypatch.setattr(File, "check", note)
    return threads


def test_reads_of_keys_stay_on_the_calling_thread(store, readers):
    assert store.get("k").value == b"1"
    assert [pair and pair.value for pair in store.get_many(iter(["none", "k"]))] == [None, b"1"]
    assert [pair.key for pair in store.range(prefix="k")] == [b"k"]
    assert readers == [threading.current_thread()] * 3


def test_the_head_is_read_again_only_after_a_commit(store):
    def read():
        statements.clear()
        return store.range(prefix="k").revision, sum("from meta" in each for each in statements)

    statements = []
    store._async._in_place.spare._current._db.set_trace_callback(statements.append)
    for _ in range(2):
        revision = store.put("k", b"").revision
        assert read() == (revision, 1)
        until(lambda revision=revision: read() == (revision, 0))  # cleanup commits, too


def test_each_thread_reads_its_own_writes(store):
    def write_and_read(key):
        for number in range(20):
            store.put(key, b"%d" % number)
            assert store.get(key).value == b"%d" % number

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(write_and_read, "abcd"))


def test_a_key_whose_lease_is_due_is_not_returned(store, monkeypatch):
    store.put("short", b"", ttl=60)
    assert store.get("short") is not None
    clock_ms = commands.clock_ms
    for module in (cleanup, commands):
        monkeypatch.setattr(module, "clock_ms", lambda: clock_ms() + 99_000)
    assert store.get("short") is None


def test_errors_are_those_of_the_loop(store, tmp_path):
    with pytest.raises(raftstate.OutOfRangeError):
        store.get("k", revision=99)
    assert store.get("k", consistency="session").value == b"1"
    store.close()
    with pytest.raises(raftstate.ClosedError):
        store.get("k")
    assert [file.path for file in psutil.Process().open_files() if str(tmp_path) in file.path] == []


def test_a_client_of_another_store_reads_nothing(store, tmp_path):
    with raftstate.connect(f"sqlite:///{tmp_path}/state.db", cluster=1, keys=False) as other:
        for _ in range(3):
            with pytest.raises(raftstate.WrongClusterError):
                other.get("k")


def test_a_store_that_has_gone_back_is_not_read(store, tmp_path):
    with closing(sqlite3.connect(tmp_path / "state.db")) as live, closing(sqlite3.connect("")) as copy:
        live.backup(copy)
        with raftstate.connect(f"sqlite:///{tmp_path}/state.db", keys=False) as other:
            other.put("k", b"2")
        assert store.get("k").value == b"2"
        copy.backup(live)
    with pytest.raises(raftstate.NoLeaderError, match="lacks what this client has seen"):
        store.get("k", timeout=0.1)


def test_a_range_of_several_pages_ends_at_its_timeout(store, monkeypatch):
    store.put_many((f"page/{number}", b"") for number in range(3))
    monkeypatch.setattr(transport, "PAGE_PAIRS_MAX", 1)
    with pytest.raises(raftstate.DeadlineError, match="not read within"):
        store.range(prefix="page/", timeout=1e-6)


def test_a_coroutine_can_use_a_sync_client(store):
    async def read():
        return store.get("k").value, len(asyncio.all_tasks())

    assert asyncio.run(read()) == (b"1", 1)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="Windows can't fork")
def test_parent_and_child_read_in_place_after_a_fork(store, readers):
    def reads_in_place():
        values = [store.get("k").value for _ in range(3)]
        return values == [b"1"] * 3 and readers[-1] is threading.current_thread()

    if not (pid := os.fork()):
        try:
            os._exit(0 if reads_in_place() else 1)
        finally:
            os._exit(2)
    assert reads_in_place()
    assert os.waitpid(pid, 0)[1] == 0


def interrupt_each_line(store, handler, left_out=()):
    """Run a get once for each line of the engine, and call `handler` there, as a signal would."""
    for wanted in count():
        store.get("k")
        lines = count()

        def trace(frame, event, argument, wanted=wanted, lines=lines):
            code = frame.f_code
            is_inside = "engines" in code.co_filename and code.co_name not in left_out
            if event == "line" and is_inside and next(lines) == wanted:
                handler()
            return trace

        earlier = sys.gettrace()
        sys.settrace(trace)
        try:
            store.get("k")
        except KeyboardInterrupt:
            pass
        finally:
            sys.settrace(earlier)
        if next(lines) <= wanted:
            assert wanted > 20
            return
        yield


def test_a_signal_handler_can_use_the_client_in_the_middle_of_a_read(store):
    seen = []
    for _ in interrupt_each_line(store, lambda: seen.append(store.get("k").value)):
        assert seen.pop() == b"1"


def test_an_interrupted_read_leaves_no_old_state_and_no_lock(store):
    def interrupt():
        raise KeyboardInterrupt

    for _ in interrupt_each_line(store, interrupt, ("read_here", "take", "give_back", "is_usable")):
        value = str(time.monotonic()).encode()
        store.put("other", value)
        assert store.get("other").value == value
    store.erase("other")  # an open transaction would block this
