"""The program of a worker's child process; see `processes`."""

from __future__ import annotations

import asyncio
import inspect
import multiprocessing.spawn
import os
import pickle
import signal
import socket
import sys
import threading
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from contextvars import copy_context
from typing import Any, TypeVar

from raftstate._util import job_process
from raftstate._util.inherited import leave_to_parent
from raftstate._util.threads import Workers
from raftstate.errors import FailedPreconditionError, RaftstateError
from raftstate.models.base.change import Change
from raftstate.models.base.middleware import MiddlewareStore
from raftstate.models.queue.failures import Failure, encoded_result, failure_of, raised
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.pool import Calls
from raftstate.models.queue.processes import LENGTH, Order, Request, Setup, framed
from raftstate.models.queue.rows import JobRows
from raftstate.models.queue.sync import Job
from raftstate.protocol.sealed import acting_for

T = TypeVar("T")

_methods = Workers("raftstate-job")


class _Parent:
    """The socket to the parent."""

    def __init__(self, descriptor: int) -> None:
        os.set_inheritable(descriptor, False)
        self._socket = socket.socket(fileno=descriptor)
        leave_to_parent(self._socket)  # the parent notices this process's end by the socket's
        self.lock = threading.RLock()
        self.job: AsyncJob | None = None
        """The job that may use the socket. A thread that an earlier job has started may not."""

    def send(self, message: object) -> None:
        self._socket.sendall(framed(message))

    def receive(self) -> Any:
        return pickle.loads(self._read(LENGTH.unpack(self._read(LENGTH.size))[0]))

    def _read(self, size: int) -> bytearray:
        raw = bytearray()
        while len(raw) < size:
            if not (chunk := self._socket.recv(size - len(raw))):
                os._exit(1)  # the parent is gone
            raw += chunk
        return raw


class _ParentStore(MiddlewareStore):
    """The parent's store, as far as the methods of one job use it."""

    def __init__(self, parent: _Parent) -> None:
        self._parent = parent
        self._middleware = self._send
        self.job: AsyncJob | None = None

    async def get(self, key: bytes, /, **named: Any) -> Any:
        return self._ask(Request("get", (key,), named))

    async def range(self, start: bytes, end: bytes, /, **named: Any) -> Any:
        return self._ask(Request("range", (start, end), named))

    def watch(self, *_: Any, **__: Any) -> Any:
        raise FailedPreconditionError("a job can't wait for itself, or follow itself")

    async def _send(self, change: Change, otherwise: Sequence[Any], timeout: float | None) -> Any:
        return self._ask(Request("send", (change, timeout, otherwise), {}))

    def _ask(self, request: Request) -> Any:
        with self._parent.lock:
            if self._parent.job is not self.job:
                raise FailedPreconditionError("the function of this job has returned; nothing was done")
            self._parent.send(request)
            answer = self._parent.receive()
        if isinstance(answer, RaftstateError):
            raise answer
        return answer


def _die_with_parent() -> None:
    """Kill this process group when the parent's end of stdin is closed. Jobs get an empty stdin."""
    assert sys.platform != "win32"
    import fcntl

    lifeline = os.dup(0)
    with open(os.devnull, "rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    if sys.platform == "linux":  # the kernel sends the signal, so it also ends a job that keeps the GIL
        fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpgrp())
        fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)

    def wait() -> None:
        os.read(lifeline, 1)
        os.killpg(0, signal.SIGKILL)

    threading.Thread(target=wait, name="raftstate-lifeline", daemon=True).start()


def _awaited(runner: asyncio.Runner, result: object) -> object:
    return runner.run(result, context=copy_context()) if inspect.iscoroutine(result) else result


def _load(setup: Setup, runner: asyncio.Runner) -> Calls:
    job_process.is_loading = True
    multiprocessing.spawn.prepare(setup.main)
    job_process.is_loading = False
    # `on_start` comes first, because the function's module may need what it sets up, as with Django.
    if (on_start := pickle.loads(setup.calls[1])) is not None:
        _awaited(runner, on_start())
    job_process.is_loading = True
    calls = Calls(*map(pickle.loads, setup.calls))
    job_process.is_loading = False
    return calls


def _do(order: Order, calls: Calls, parent: _Parent, runner: asyncio.Runner) -> bytes | Failure:
    store = _ParentStore(parent)
    job = store.job = parent.job = AsyncJob(
        JobRows(store, order.rules.name), order.rules, order.record, order.data
    )
    job.token = order.token
    acting_for.set(order.record.sealed_for)
    is_async = inspect.iscoroutinefunction(calls.on_end if order.has_ended else calls.function)
    try:
        given = job if is_async else Job(job, _run_here)
        return encoded_result(_awaited(runner, calls.for_job(given, order.has_ended)))
    except BaseException as error:  # noqa: BLE001 - it is recorded
        return raised(error)
    finally:
        with parent.lock:
            parent.job = None
        _flush()


def _run_here(coroutine: Coroutine[Any, Any, T], /) -> T:
    """Run a method of a job on a thread of the store, because the function may run a loop of its own."""
    return _methods.submit(lambda: asyncio.run(coroutine)).result()


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):  # a job has closed it
            stream.flush()


def main() -> None:
    """Do the parent's orders, until it sends None."""
    job_process.is_child = True
    _die_with_parent()
    # systemd sends SIGTERM to all processes. The parent decides how long a job may still run.
    signal.signal(signal.SIGTERM, lambda *_: None)
    parent = _Parent(int(sys.argv[1]))
    with asyncio.Runner() as runner:
        try:
            calls = _load(parent.receive(), runner)
        except BaseException as error:  # noqa: BLE001 - the parent raises it
            parent.send(failure_of(error))
            return
        parent.send(b"")
        while (order := parent.receive()) is not None:
            parent.send(copy_context().run(_do, order, calls, parent, runner))
        if calls.on_stop is not None:
            _awaited(runner, calls.on_stop())
    _flush()
