"""The main program of a worker's child process. It runs the jobs that the parent sends; see `processes`."""

from __future__ import annotations

import asyncio
import inspect
import io
import linecache
import multiprocessing  # noqa: F401 - its import replaces `__mp_main__`, so that must precede the program
import os
import pickle
import runpy
import signal
import socket
import sys
import threading
from collections.abc import Coroutine, Sequence
from contextvars import copy_context
from functools import cache, partial
from itertools import count
from queue import SimpleQueue
from types import ModuleType
from typing import Any, TypeVar

from raftstate._util import job_process
from raftstate._util.inherited import leave_to_parent
from raftstate._util.loop_calls import Outcome
from raftstate._util.threads import OwnThread
from raftstate.errors import FailedPreconditionError, RaftstateError
from raftstate.models.base.change import Change
from raftstate.models.base.failures import Failure, failure_of
from raftstate.models.base.middleware import MiddlewareStore
from raftstate.models.base.store import Timeout
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.run import ending, introspection
from raftstate.models.queue.stored.failures import encode_error, encode_result
from raftstate.models.queue.stored.rows import JobRows
from raftstate.models.queue.sync import Job
from raftstate.models.queue.worker.pools.forks import ForksEnd, flush
from raftstate.models.queue.worker.pools.pool import Calls, TryEnd, check_awaits, observe_call
from raftstate.models.queue.worker.pools.processes import (
    LENGTH,
    Answer,
    Early,
    Last,
    Order,
    Request,
    Setup,
    Warned,
    encode_message,
)
from raftstate.protocol.clocks import Clocks, sets_no_deadline
from raftstate.protocol.limits import TIMEOUT_S_DEFAULT
from raftstate.protocol.sealed import acting_for

T = TypeVar("T")

_starting = threading.Lock()


class _Parent:
    """The socket to the parent."""

    def __init__(self, descriptor: int) -> None:
        os.set_inheritable(descriptor, False)
        self._socket = socket.socket(fileno=descriptor)
        leave_to_parent(self._socket)  # the parent notices this process's end when the socket closes
        self.lock = threading.RLock()
        self.job: AsyncJob | None = None
        """The job that may use the socket. A thread that an earlier job has started may not."""
        self.orders: SimpleQueue[Order | None] = SimpleQueue()
        self._pending: dict[int, Outcome[Any]] = {}
        self._numbers = count()

    def send(self, message: object) -> None:
        with self.lock:
            self._socket.sendall(encode_message(message))

    def ask(self, method: str, args: tuple[Any, ...], named: dict[str, Any]) -> Outcome[Any]:
        """Send a request. A slow store must hold up neither the job's other tasks nor their results."""
        number = next(self._numbers)
        outcome = Outcome[Any]()
        self._pending[number] = outcome
        self.send(Request(number, method, args, named))
        return outcome

    def listen(self) -> None:
        """Pass on answers and orders, until the parent sends None."""
        while (message := self.receive()) is not None:
            if not isinstance(message, Answer):
                self.orders.put(message)
            elif isinstance(message.value, RaftstateError):
                self._pending.pop(message.number).fail(message.value)
            else:
                self._pending.pop(message.number).succeed(message.value)
        self.orders.put(None)

    def receive(self) -> Any:
        (length,) = LENGTH.unpack(self._read(LENGTH.size))
        return pickle.loads(self._read(length))

    def keep_open(self) -> None:
        """Let the socket last as long as this process, which the parent kills when the socket ends."""
        self._socket.detach()

    def _read(self, size: int) -> bytearray:
        raw = bytearray()
        while len(raw) < size:
            if not (chunk := self._socket.recv(size - len(raw))):
                os._exit(1)  # the parent is gone
            raw += chunk
        return raw


class _ParentStore(MiddlewareStore):
    """The store of a job in a child process. It forwards each request to the parent."""

    replays = False

    def __init__(self, parent: _Parent, clocks: Clocks) -> None:
        self._parent = parent
        self._clocks = clocks
        self._middleware = self._send
        self.encryption = None  # the parent encrypts and decrypts the rows
        self.outside = self
        self.timeout_s = TIMEOUT_S_DEFAULT
        self.job: AsyncJob | None = None

    async def get(self, key: bytes, /, **named: Any) -> Any:
        return await self._ask("get", key, **named)

    async def get_many(self, keys: Sequence[bytes], /, **named: Any) -> Any:
        return await self._ask("get_many", keys, **named)

    async def range(self, start: bytes, end: bytes, /, **named: Any) -> Any:
        return await self._ask("range", start, end, **named)

    def watch(self, *_: Any, **__: Any) -> Any:
        raise FailedPreconditionError("a job can't wait for itself, or follow itself")

    async def _send(self, change: Change, otherwise: Sequence[Any], timeout: Timeout) -> Any:
        return await self._ask("send", sets_no_deadline.get(), change, timeout, otherwise)

    async def has_stopped(self) -> bool:
        return bool(await self._ask("has_stopped"))

    async def _ask(self, method: str, /, *args: Any, **named: Any) -> Any:
        with self._parent.lock:
            if self._parent.job is not self.job:
                raise FailedPreconditionError("the function of this job has returned; nothing was done")
            outcome = self._parent.ask(method, args, named)
        return await outcome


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
        if sys.platform != "win32":
            os.killpg(0, signal.SIGKILL)

    threading.Thread(target=wait, name="raftstate-lifeline", daemon=True).start()


def _leave_stopping_to_parent() -> None:
    """Ignore SIGTERM and SIGINT: systemd sends its signal to all processes, and the parent decides how long a
    job may still run. A job's own processes must not ignore them, or it could not end those.
    """
    defaults: dict[int, Any] = {
        signal.SIGTERM: signal.SIG_DFL,
        signal.SIGINT: signal.default_int_handler,
    }
    forking = threading.local()

    def ignore(*_: object) -> None:
        """Unlike SIG_IGN, a handler does not pass to the programs that a job starts."""

    def hold() -> None:  # a fork may get a signal before it has run any code
        if sys.platform != "win32":
            forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, defaults)

    def release() -> None:
        if sys.platform != "win32":
            signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def begin_fork() -> None:
        for number, handler in defaults.items():
            if signal.getsignal(number) is ignore:
                signal.signal(number, handler)
        release()

    for number in defaults:
        signal.signal(number, ignore)
    if sys.platform != "win32":
        os.register_at_fork(before=hold, after_in_parent=release, after_in_child=begin_fork)


def _run_if_coroutine(runner: asyncio.Runner, result: object) -> object:
    return runner.run(result, context=copy_context()) if inspect.iscoroutine(result) else result


def _run_program(setup: Setup) -> None:
    """Run the worker's program under the name that `multiprocessing` uses, and make it the main module."""
    module = ModuleType("__mp_main__")
    if setup.main_module:
        vars(module).update(runpy.run_module(setup.main_module, run_name=module.__name__, alter_sys=True))
    else:
        # Otherwise Python 3.15 warns in each traceback that this module has no loader for its lines.
        linecache.getlines(setup.main_file)
        vars(module).update(runpy.run_path(setup.main_file, run_name=module.__name__))
    sys.modules["__main__"] = module
    sys.modules[module.__name__] = module


def _load(setup: Setup, runner: asyncio.Runner) -> Calls:
    job_process.is_loading = True
    sys.path = setup.path
    sys.argv = setup.argv
    if setup.main_module or setup.main_file:
        _run_program(setup)
    job_process.is_loading = False
    # `on_start` comes first, because the function's module may need what it sets up, as with Django.
    if (on_start := pickle.loads(setup.calls[1])) is not None:
        _run_if_coroutine(runner, on_start())
    job_process.is_loading = True
    calls = Calls(*map(pickle.loads, setup.calls))
    job_process.is_loading = False
    return calls


def _run_order(order: Order, calls: Calls, parent: _Parent, runner: asyncio.Runner) -> TryEnd | Last:
    store = _ParentStore(parent, order.clocks)
    job = AsyncJob(JobRows(store, order.rules.name), order.rules, order.record, order.data)
    store.job = job
    parent.job = job
    job.token = order.token
    job._run.worker = store
    acting_for.set(order.record.sealed_for)
    is_async = inspect.iscoroutinefunction(calls.on_end) if order.has_ended else calls.is_async(job.queue)
    run = job._run
    run.claim.label_hashes = partial(store._ask, "label_hashes")
    run.claim.tell_parent = parent.send
    run.thread = None if is_async else threading.current_thread()
    run.may_be_killed = True
    try:
        job_argument = job if is_async else Job._for_worker(job, _run_on_job_loop)
        with ForksEnd(), observe_call(job, order.has_ended):
            result = calls.for_job(job_argument, order.has_ended)
            if inspect.iscoroutine(result):
                result = _run_if_coroutine(runner, _as_task_of(job, result))
            outcome = encode_result(result)
    except BaseException as error:  # noqa: BLE001 - it is recorded
        outcome = encode_error(ending.left_with(run, error))
    if run.has_calls and run.calls.steps.attempts:
        parent.send(Early(ending.outcome_of(run, outcome)))
    last: TryEnd | Last = outcome
    if is_async or run.has_calls or run.claim.has_wrong_clock:
        last = (runner.run if is_async else _run_on_job_loop)(_finish(job, outcome))
    if run.warning:
        parent.send(Warned(run.warning))
    with parent.lock:
        parent.job = None
    flush()
    return last


async def _finish(job: AsyncJob, result: bytes | Failure) -> TryEnd | Last:
    """End a run whose function has ended, and return its outcome."""
    run = job._run
    await ending.finish(run)
    has_step = run.has_calls and run.calls.steps.has_any
    await ending.close(run)
    outcome = await ending.conclude(run, result)
    assert outcome is not None
    return Last(outcome) if has_step else outcome


async def _as_task_of(job: AsyncJob, function: Coroutine[Any, Any, T]) -> T:
    if introspection.failure is None:
        await introspection.self_test()
    job._run.begin_task()
    with check_awaits(job):
        return await function


def _run_on_job_loop(coroutine: Coroutine[Any, Any, T], /) -> T:
    """Run a job's async method on a background loop, because the function may run a loop of its own."""
    with _starting:
        loop = _loop_of(os.getpid())
    return asyncio.run_coroutine_threadsafe(coroutine, loop).result()


@cache
def _loop_of(pid: int) -> asyncio.AbstractEventLoop:
    """Return the loop that all threads of a job share: a wait in one may depend on a step in another."""
    loop = asyncio.new_event_loop()
    OwnThread("raftstate-job", loop.run_forever).start()
    return loop


def main() -> None:
    """Run the jobs that the parent sends, until it sends None."""
    job_process.is_child = True
    _die_with_parent()
    _leave_stopping_to_parent()
    if isinstance(sys.stdout, io.TextIOWrapper):  # a kill would lose the lines that explain it
        sys.stdout.reconfigure(line_buffering=True)
    parent = _Parent(int(sys.argv[1]))
    with asyncio.Runner() as runner:
        try:
            calls = _load(parent.receive(), runner)
        except BaseException as error:  # noqa: BLE001 - the parent raises it
            parent.send(failure_of(error))
            return
        parent.send(b"")
        threading.Thread(target=parent.listen, name="raftstate-parent", daemon=True).start()
        while (order := parent.orders.get()) is not None:
            parent.send(copy_context().run(_run_order, order, calls, parent, runner))
        parent.keep_open()
        if calls.on_stop is not None:
            _run_if_coroutine(runner, calls.on_stop())
    flush()
