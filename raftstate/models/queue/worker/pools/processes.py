"""The pool that runs a worker's jobs in child processes. The module `child` is their main program.

The parent holds the lease and the claims, so no job can cost the lease. Each child is a fresh interpreter in
a process group of its own: Ctrl-C reaches only the parent, and a kill also ends what the job has started.

Parent and child send each other pickles over a socket. The parent sends the `Setup`, and then one `Order` at
a time. The child answers each with bytes, a `Failure` or an `Ending`. Before that, it may send `Request`s,
several at once, and get an `Answer` to each: so `job.log` and `job.step` need no connection of their own.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import signal
import socket
import struct
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from typing_extensions import override

from raftstate._util import job_process
from raftstate._util.inherited import leave_to_parent
from raftstate._util.tasks import Tasks
from raftstate.errors import FailedPreconditionError, InvalidArgumentError, RaftstateError
from raftstate.models.base.change import Change
from raftstate.models.base.failures import Failure
from raftstate.models.base.middleware import send
from raftstate.models.base.store import Store, clocks_of
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.run.claim import Called, Paid, Stepped
from raftstate.models.queue.stored.record import PROCESS_EXITED, PROCESS_KILLED, JobRecord, Rules
from raftstate.models.queue.stored.rows import log
from raftstate.models.queue.worker.pools.pool import STOP_S, Calls, OnLateResult, Pool, TryEnd, cannot_start
from raftstate.protocol.clocks import Clocks, sets_no_deadline

LENGTH = struct.Struct("!I")
"""The length prefix of each pickle."""
_PROGRAM = "from raftstate.models.queue.worker.pools.child import main; main()"
_POLL_S = 0.005
_AGAIN_S = 1.0
_FLAGS = {
    "B": "dont_write_bytecode",
    "O": "optimize",
    "S": "no_site",
    "b": "bytes_warning",
    "d": "debug",
    "s": "no_user_site",
    "v": "verbose",
}
"""Python's options, and their names in `sys.flags`."""


class Setup(NamedTuple):
    """The first message to a child.

    `path`, `argv`: those of `sys`. `main_module`, `main_file`: the program, if the child must run it; at most
    one is set. `calls`: each field of `Calls`, pickled.
    """

    path: list[str]
    argv: list[str]
    main_module: str
    main_file: str
    calls: list[bytes]


class Order(NamedTuple):
    """A job for a child; see `Pool.call`."""

    rules: Rules
    record: JobRecord
    data: bytes
    token: int
    has_ended: bool
    clocks: Clocks


class Request(NamedTuple):
    """A child's call to the store: a read, or "send". Or for "has_stopped" or "label_hashes"."""

    number: int
    method: str
    args: tuple[Any, ...]
    named: dict[str, Any]


class Answer(NamedTuple):
    """The result or the error of a request."""

    number: int
    value: object


class Warned(NamedTuple):
    """A run's warning, sent before its outcome."""

    text: str


class Early(NamedTuple):
    """A function's outcome, sent while its steps still run. It is used if the job times out first."""

    outcome: TryEnd


class Last(NamedTuple):
    """A child's final outcome: a step is still running in it, so the parent must kill the child."""

    outcome: TryEnd


def encode_message(message: object) -> bytes:
    """Return a message as it is sent."""
    raw = pickle.dumps(message)
    return LENGTH.pack(len(raw)) + raw


def _setup(calls: Calls) -> Setup:
    pickles = []
    for field, each in calls._asdict().items():
        try:
            pickles.append(pickle.dumps(each))
        except (pickle.PicklingError, AttributeError, TypeError) as error:
            raise InvalidArgumentError(
                f"child processes can't import {each!r:.80}; define it at the top of a module ({error})",
                field=field,
            ) from None
    main_module = ""
    main_file = ""
    if any(b"__main__" in each for each in pickles):  # only then does the program run again in each child
        module = sys.modules["__main__"]
        if module.__spec__ is not None and module.__spec__.name != "__main__":  # not `python FOLDER`
            main_module = module.__spec__.name
        elif (path := getattr(module, "__file__", None)) and Path(path).stem != "ipython":  # not its shell
            main_file = os.path.abspath(path)
    return Setup(list(sys.path), list(sys.argv), main_module, main_file, pickles)


def _options() -> list[str]:
    """Return this interpreter's options, such as -O, -W and -X, except those that ignore PYTHONPATH."""
    counts = {letter: getattr(sys.flags, name) for letter, name in _FLAGS.items()}
    options = [f"-{letter * count}" for letter, count in counts.items() if count]
    options += [f"-W{each}" for each in sys.warnoptions]
    # `sys._xoptions` is documented, despite its name.
    return options + [
        f"-X{name}" if value is True else f"-X{name}={value}" for name, value in sys._xoptions.items()
    ]


class _Child:
    """A child process. It dies when its stdin is closed, so also with this process."""

    _writer: asyncio.StreamWriter | None = None

    def __init__(self) -> None:
        self._socket, child_socket = socket.socketpair()
        with child_socket:
            self._process = subprocess.Popen(
                [sys.executable, *_options(), "-P", "-c", _PROGRAM, str(child_socket.fileno())],
                stdin=subprocess.PIPE,
                pass_fds=[child_socket.fileno()],
                env={**os.environ, "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))},
                start_new_session=True,
            )
        assert self._process.stdin is not None
        self._lifeline = self._process.stdin
        leave_to_parent(self._lifeline)
        self.calls = 0
        self.is_gone = False
        self.outcome: asyncio.Future[TryEnd] = asyncio.get_running_loop().create_future()
        """The outcome of its start, and later that of its current order."""
        self.all_read: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Is done once its last message was read."""
        self.job: AsyncJob | None = None
        self._answering = Tasks()
        self.unconfirmed: dict[bytes, Change] = {}
        """The job's commits that the store has not answered, by the first key that each writes."""

    async def serve(self, setup: Setup) -> None:
        """Answer the child, until it closes its socket."""
        reader, self._writer = await asyncio.open_connection(sock=self._socket)
        self.send(setup)
        try:
            await self._read_messages(reader)
        finally:
            self._answering.cancel()
            self.all_read.set_result(None)

    async def _read_messages(self, reader: asyncio.StreamReader) -> None:
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
                message = pickle.loads(await reader.readexactly(length))
                if isinstance(message, Request):
                    self._answering.start(self._answer(message))
                    continue
                if isinstance(message, Early) and self.job is not None:
                    self.job._run.early_outcome = message.outcome
                    continue
                if isinstance(message, Warned) and self.job is not None:
                    self.job._run.warning = message.text
                    continue
                if isinstance(message, Stepped) and self.job is not None:
                    self.job._run.claim.note_step(*message)
                    continue
                if isinstance(message, Paid) and self.job is not None:
                    self.job._run.claim.note_payment(message.name)
                    continue
                if isinstance(message, Called) and self.job is not None:
                    self.job._run.has_calls_in_process = True
                    continue
                if isinstance(message, Last):
                    self.is_gone = True
                    message = message.outcome
                    self.kill()
                if not self.outcome.done():
                    self.outcome.set_result(message)

    async def _answer(self, request: Request) -> None:
        try:
            self.send(Answer(request.number, await self._result_of(request)))
        except Exception as error:  # noqa: BLE001 - the child raises it
            sent_error = error if isinstance(error, RaftstateError) else FailedPreconditionError(repr(error))
            self.send(Answer(request.number, sent_error))

    async def _result_of(self, request: Request) -> object:
        assert self.job is not None
        if request.method == "has_stopped":
            return (worker := self.job._run.worker) is not None and await worker.has_stopped()
        if request.method == "label_hashes":
            return await self.job._run.claim.label_hashes(*request.args)
        store = self.job._rows.store
        if request.method == "send":
            return await self._commit(store, *request.args)
        return await getattr(store, request.method)(*request.args, **request.named)

    async def _commit(self, store: Store, has_no_deadline: bool, change: Change, *others: Any) -> object:
        sets_no_deadline.set(has_no_deadline)  # each request has a task of its own
        key = change.operations[0].key if change.operations else b""
        self.unconfirmed[key] = change
        done = await send(store, change, *others)
        self.unconfirmed.pop(key, None)
        return done

    def send(self, message: object) -> None:
        """Send a message. None tells the child to end."""
        if self._writer is not None and not self._writer.is_closing():
            self._writer.write(encode_message(message))

    def kill(self) -> None:
        """Kill the child, and all processes that it has started."""
        if sys.platform != "win32" and self._process.returncode is None:
            with suppress(ProcessLookupError, PermissionError):  # macOS refuses a group that has ended
                os.killpg(self._process.pid, signal.SIGKILL)

    async def reap(self) -> int:
        """Kill the child unless it has ended, and return its exit code."""
        self.kill()
        self._lifeline.close()
        (self._writer or self._socket).close()
        while (code := self._process.poll()) is None:  # noqa: ASYNC110 - works on any loop and thread
            await asyncio.sleep(_POLL_S)
        if sys.platform != "win32":
            with suppress(ChildProcessError):  # only PID 1 of a container inherits orphans to reap
                for _ in range(int(STOP_S / _POLL_S)):
                    if not os.waitpid(-self._process.pid, os.WNOHANG)[0]:  # noqa: ASYNC222 - it does not wait
                        await asyncio.sleep(_POLL_S)
        return code


def _exit_failure(code: int) -> Failure:
    if code >= 0:
        return Failure(f"{PROCESS_EXITED} with code {code}")
    name = next((each.name for each in signal.Signals if each == -code), f"signal {-code}")
    hint = ", perhaps for lack of memory" if name == "SIGKILL" else ""
    return Failure(f"{PROCESS_KILLED} by {name}{hint}")


class ProcessPool(Pool):
    """Calls the function in `size` child processes. `renew_after`: replace each after so many jobs."""

    def __init__(self, calls: Calls, size: int, renew_after: int | None) -> None:
        super().__init__(calls, size)
        if os.name == "nt":
            raise FailedPreconditionError(
                "`processes` needs Linux or macOS; on Windows, start several workers"
            )
        if job_process.is_loading:
            raise FailedPreconditionError(
                "a child of the worker has imported the program, which starts a worker again; start it under"
                ' `if __name__ == "__main__":`'
            )
        self._setup = _setup(calls)
        self._renew_after = renew_after
        self._idle: list[_Child] = []
        self._changed = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._is_closed = False

    @property
    @override
    def idle(self) -> int:
        return len(self._idle)

    @override
    async def start(self) -> None:
        self._tasks = [
            asyncio.create_task(self._supervise(), name="raftstate-worker") for _ in range(self.size)
        ]
        await self._until_idle(self.size)

    @override
    async def ready(self) -> None:
        await self._until_idle(1)

    async def _until_idle(self, count: int) -> None:
        while self.idle < count:
            if self.error is not None:
                raise self.error
            self._changed.clear()
            await self._changed.wait()

    async def _supervise(self) -> None:
        """Start a child process, and replace it whenever it ends."""
        has_worked = False
        while not self._is_closed:
            try:
                failure = await self._serve_child(_Child())
            except OSError as error:
                failure = Failure(str(error))
            if failure is None:
                has_worked = True
            elif has_worked and not failure.traceback:  # a lack of memory may pass; an exception won't
                log.warning("a child process of the worker can't start, and is tried again: %s", failure.text)
                await asyncio.sleep(_AGAIN_S)
            else:
                self._fail(cannot_start("a child process of the worker", failure))
                self._changed.set()
                return

    async def _serve_child(self, child: _Child) -> Failure | None:
        """Serve a child until it ends. Return why it did not start; None: it did."""
        started = child.outcome
        started.add_done_callback(lambda _: self._release(child) if started.result() == b"" else None)
        try:
            await child.serve(self._setup)
        finally:
            child.is_gone = True
            if child in self._idle:
                self._idle.remove(child)
            death = _exit_failure(await child.reap())
            if not child.outcome.done():
                child.outcome.set_result(death)
        outcome = started.result()
        return outcome if isinstance(outcome, Failure) else None

    def _release(self, child: _Child) -> None:
        if self._is_closed or child.calls == self._renew_after:
            child.send(None)
            asyncio.get_running_loop().call_later(STOP_S, child.kill)
        elif not child.is_gone:
            self._idle.append(child)
            self._changed.set()
            self.on_change()

    @override
    async def call(self, job: AsyncJob, late: OnLateResult | None, has_ended: bool) -> TryEnd:
        await self.ready()
        child = self._idle.pop()
        child.calls += not has_ended
        child.unconfirmed.clear()
        child.outcome = asyncio.get_running_loop().create_future()
        child.job = job
        child.send(
            Order(job._rules, job._record, job._data, job.token, has_ended, clocks_of(job._rows.store))
        )
        try:
            outcome = await child.outcome
        except asyncio.CancelledError:
            child.kill()
            await job._run.claim.send_again(list(child.unconfirmed.values()))
            await asyncio.wait([child.all_read], timeout=_AGAIN_S)  # it may just have begun a step
            raise
        self._release(child)
        return outcome

    async def _stop(self) -> None:
        self._is_closed = True
        while self._idle:
            self._release(self._idle.pop())
        if self._tasks:
            try:
                await asyncio.wait(self._tasks, timeout=STOP_S)
            finally:
                for task in self._tasks:
                    task.cancel()
            await asyncio.wait(self._tasks)
