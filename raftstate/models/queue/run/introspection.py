"""All that jobs read of frames, referents and asyncio's private parts. `tests/test_tidy.py` keeps it here.

A job with several tasks must know what each one awaits, which error it handles, and who cancels it. Python
has no public way to ask, and a new version may change the answers without an error. A job could then skip a
refund.

So each worker begins with `self_test`, which asks these questions about tasks whose answers are known. If an
answer is wrong, the worker gives back each job that makes a call from a second task. Other jobs still run,
and so do the tasks within a step.

To support a new Python, run `tests/models/queue/test_introspection.py`. It names the functions to mend.
"""

from __future__ import annotations

import asyncio
import gc
import platform
import signal
import sys
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from inspect import CO_COROUTINE
from traceback import walk_tb
from types import FrameType, MethodType, TracebackType
from typing import Any, TypeGuard

from raftstate.errors import JobCancelledError
from raftstate.models.queue.run.escaping import JobCancelled, is_cancel

Task = asyncio.Task[Any]

failure: str | None = None
"""Why the last `self_test` has failed; empty: it has passed; None: this process has made none."""


# ---- what a task awaits


def is_task(obj: object) -> TypeGuard[Task]:
    """Return whether this is a task. A task factory may make ones that are no `asyncio.Task`."""
    return hasattr(obj, "get_coro")


def tasks_in_groups() -> set[asyncio.Future[Any]]:
    """Return the tasks that groups wait for. If one is cancelled, its group goes on as if it were done."""
    found: set[asyncio.Future[Any]] = set()
    pending: list[asyncio.Future[Any]] = [
        task
        for task in asyncio.all_tasks()
        if any(frame.f_globals.get("__name__") == "asyncio.taskgroups" for frame in _frames_of(task))
    ]
    while pending:
        parts = set(parts_of(pending.pop()) or ()) - found
        found |= parts
        pending += parts
    return found


def awaited_tasks(task: Task) -> list[Task] | None:
    """Return the tasks that a task awaits directly. None: it awaits a queue, a lock or an event."""
    if awaits_lock(task):
        return None
    found = list[Task]()
    pending = list(parts_of(task) or ())
    while pending:
        if is_task(part := pending.pop()):
            found.append(part)
        else:
            pending += parts_of(part) or ()
    return found


def hides_tasks(task: Task) -> bool:
    """Return whether a task awaits tasks that `awaited_tasks` can't list: in `as_completed`, or in anyio."""
    functions = [(frame.f_globals.get("__name__", ""), frame.f_code.co_name) for frame in _frames_of(task)]
    is_in_group = any(module.startswith("anyio.") and name == "__aexit__" for module, name in functions)
    return is_in_group or ("asyncio.tasks", "_wait_for_one") in functions


def awaits_race(main: object, in_calls: Container[object]) -> bool:
    """Return whether a function may go on when the first of several tasks ends. In doubt, it may."""

    def races(task: Task) -> bool:
        if task.done() or task in in_calls:
            return False
        awaited = awaited_tasks(task)
        is_unknown = task is main and not awaited
        return is_unknown or any(map(_is_race, _frames_of(task))) or any(map(races, awaited or ()))

    return is_task(main) and races(main)


def _is_race(frame: FrameType) -> bool:
    """Return whether a frame is that of `as_completed`, or of an `asyncio.wait` for less than all."""
    if frame.f_globals.get("__name__") != "asyncio.tasks":
        return False
    until = frame.f_locals.get("return_when", asyncio.ALL_COMPLETED)
    return frame.f_code.co_name == "_wait_for_one" or until != asyncio.ALL_COMPLETED


def parts_of(awaited: asyncio.Future[Any]) -> Iterable[asyncio.Future[Any]] | None:
    """Return the futures that a task or a `gather` awaits; None: it awaits something else, such as a socket.

    asyncio has an API for this only since Python 3.14, so this reads private attributes.
    """
    if not is_task(awaited):
        return getattr(awaited, "_children", None)
    for frame in _frames_of(awaited):
        module = frame.f_globals.get("__name__")
        if module == "asyncio.taskgroups":
            return getattr(frame.f_locals.get("self"), "_tasks", None)
        if module == "asyncio.tasks" and frame.f_code.co_name == "_wait":
            return frame.f_locals.get("fs")
        if module == "asyncio.tasks" and asyncio.isfuture(limited := frame.f_locals.get("fut")):
            return [limited]  # `wait_for`
    inner = getattr(awaited, "_fut_waiter", None)
    return None if inner is None else [inner]


def awaits_lock(task: Task) -> bool:
    """Return whether a task waits for a lock, an event or a queue. anyio does so for sockets, too."""
    modules = [frame.f_globals.get("__name__", "") for frame in _frames_of(task)]
    is_anyio = any(each.startswith("anyio.") for each in modules)
    return not is_anyio and bool({"asyncio.locks", "asyncio.queues"} & set(modules[-1:]))


def _frames_of(task: Task) -> Iterator[FrameType]:
    """Yield the frames of a task that waits, the outermost first."""
    coroutine: object = task.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = getattr(coroutine, "cr_await", None)


def _awaitables_of(task: Task) -> Iterator[object]:
    awaited: object = task.get_coro()
    while awaited is not None:
        yield awaited
        awaited = getattr(awaited, "cr_await", None)


def innermost_awaitable(task: Task) -> object:
    """Return an object that stays the same until the task runs again."""
    return [None, *_awaitables_of(task)][-1]


# ---- whether a task stands under a timeout


async def is_under_timeout(lineage: Sequence[Task]) -> bool:
    """Return whether `asyncio.timeout` or `wait_for` limits the current task, or a task that awaits it.

    Those tasks are searched from the ones in its lineage. raftstate's own timeouts don't count.
    """
    limited = list[Task]()

    def look() -> None:
        paths = (_path_to(lineage[-1], task) for task in lineage)
        limited.extend(task for path in paths for task in path if is_task(task) and _has_timeout(task))

    asyncio.get_running_loop().call_soon(look)  # a running coroutine doesn't show its `with` blocks
    await asyncio.sleep(0)
    return bool(limited)


def _path_to(task: Task, start: asyncio.Future[Any]) -> list[asyncio.Future[Any]]:
    """Return the futures through which `start` awaits a task, with both of these; empty: it doesn't."""
    if start is task:
        return [task]
    parts = parts_of(start) or ()
    paths = [[task]] if task in parts else (_path_to(task, part) for part in parts)
    return next(([start, *path] for path in paths if path), [])


def _has_timeout(task: Task) -> bool:
    for awaitable in _awaitables_of(task):
        frame = getattr(awaitable, "cr_frame", None)
        if frame is None or frame.f_globals.get("__name__", "").startswith("raftstate."):
            continue
        for each in gc.get_referents(awaitable):
            held = each.__self__ if isinstance(each, MethodType) else each
            timer = getattr(held, "_timeout_handler", None) if isinstance(held, asyncio.Timeout) else None
            if frame.f_code is asyncio.wait_for.__code__:  # in Python 3.11, it has a timer of its own
                timer = timer or held
            if isinstance(timer, asyncio.TimerHandle) and timer.when() > task.get_loop().time():
                return True
    return False


# ---- where an error is


def errors_held_by(task: Task) -> list[BaseException]:
    """Return the errors that a waiting task handles, or keeps in a variable."""
    return [each for each in gc.get_referents(*_awaitables_of(task)) if isinstance(each, BaseException)]


def names_cancel(error: BaseException) -> bool:
    """Return whether one of the program's functions that an error has reached names the cancel's class."""
    names = {JobCancelled.__name__, JobCancelledError.__name__}
    frames = (frame for frame, _ in walk_tb(error.__traceback__))
    foreign = (it for it in frames if not it.f_globals.get("__name__", "").startswith("raftstate."))
    return any(not names.isdisjoint(frame.f_code.co_names) for frame in foreign)


def outermost_frame(task: Task) -> object:
    """Return the frame of a running task's coroutine, for `trace_within`."""
    return getattr(task.get_coro(), "cr_frame", None)


def trace_within(frame: object, trace: TracebackType | None) -> TracebackType | None:
    """Return an ended task's part of a traceback. `frame`: see `outermost_frame`.

    Another task may have caught the error already, and then its coroutine stands first. A plain function
    there is the task's own wrapper.
    """
    own = trace if trace is not None and trace.tb_frame.f_code.co_flags & CO_COROUTINE else None
    while own is not None and own.tb_frame is not frame:
        own = own.tb_next
    return own or trace


def is_from_signal(error: SystemExit) -> bool:
    """Return whether a signal's handler has raised this. It runs within whatever code was interrupted."""
    handlers = [signal.getsignal(number) for number in signal.valid_signals()]
    codes = {getattr(getattr(each, "func", each), "__code__", None) for each in handlers}
    return any(frame.f_code in codes for frame, _ in traceback.walk_tb(error.__traceback__))


def is_called_for_task_repr() -> bool:
    """Return whether asyncio has called the calling function, to describe a task."""
    return sys._getframe(2).f_globals.get("__name__") == "asyncio.base_tasks"


# ---- the cancels of a `TaskGroup`


def intercept_cancels(task: Task, postpones: Callable[[asyncio.TaskGroup, bool], bool]) -> None:
    """Ask `postpones` before a group cancels a task; see `_cancelling_group` for its arguments.

    Raises AttributeError if the task's class doesn't allow that.
    """

    def cancel(msg: Any = None) -> bool:
        group, is_owner = _cancelling_group(sys._getframe(1))
        return (group is None or not postpones(group, is_owner)) and type(task).cancel(task, msg)

    task.cancel = cancel  # type: ignore[method-assign]


def stop_intercepting(task: Task) -> None:
    """Undo `intercept_cancels`."""
    del task.cancel


def replace_create_task(group: asyncio.TaskGroup, function: Callable[..., object]) -> None:
    """Let a group's `create_task` call a function instead."""
    vars(group)["create_task"] = function


def has_body_ended(group: asyncio.TaskGroup) -> bool:
    """Return whether a group's `async with` block has ended, even if its tasks have not."""
    return getattr(group, "_exiting", True)


def _cancelling_group(frame: FrameType | None) -> tuple[asyncio.TaskGroup | None, bool]:
    """Return the group that cancels a task, and whether the task owns it.

    The group is None if the caller is no `TaskGroup`, or if the group cancels its owner for another reason
    than the tidy cancel, as a group within a step may. A cancel of a member needs no such check, because no
    shielded task is a member of a group within a step.
    """
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if module == "asyncio.taskgroups":
            is_owner = frame.f_code.co_name != "_abort"
            errors = (each for each in frame.f_locals.values() if isinstance(each, BaseException))
            is_by_cancel = not is_owner or any(map(is_cancel, errors))
            return frame.f_locals.get("self") if is_by_cancel else None, is_owner
        frame = frame.f_back if module.startswith(("asyncio.", __name__)) else None
    return None, False


# ---- the test of all that


async def self_test() -> str:
    """Test this module on the running event loop. Set `failure`, and return it."""
    global failure
    wrong: list[str] = []
    for test in (_test_awaiting, _test_errors, _test_groups):
        try:
            wrong += [name for name, is_right in (await test()).items() if not is_right]
        except Exception as error:  # noqa: BLE001 - it is reported
            wrong.append(f"{test.__name__}, by {error!r}")
    python = f"{platform.python_implementation()} {platform.python_version()}"
    failure = (
        f"raftstate can't inspect asyncio's tasks on {python} (wrong: {'; '.join(wrong)}). Upgrade raftstate,"
        " or use an earlier Python, or remove the library that patches asyncio"
        if wrong
        else ""
    )
    return failure


async def _settle() -> None:
    for _ in range(6):
        await asyncio.sleep(0)


@asynccontextmanager
async def _running(function: Callable[[], Awaitable[object]]) -> AsyncIterator[Task]:
    """Yield a task that has got as far as it can in a function."""

    async def call() -> None:
        await function()

    task = asyncio.create_task(call(), name="raftstate-self-test")
    try:
        await _settle()
        yield task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def _test_awaiting() -> dict[str, bool]:
    # For each way to await a task: whether it is a race, and whether it hides that task.
    ways: dict[str, tuple[Callable[[Task], Awaitable[object]], bool, bool]] = {
        "await": (lambda it: it, False, False),
        "gather": (asyncio.gather, False, False),
        "wait": (lambda it: asyncio.wait([it]), False, False),
        "wait_for": (lambda it: asyncio.wait_for(it, 1e6), False, False),
        "a race": (lambda it: asyncio.wait([it], return_when=asyncio.FIRST_COMPLETED), True, False),
        "as_completed": (lambda it: next(iter(asyncio.as_completed([it]))), True, True),
    }
    found = {}
    for name, (way, is_race, hides) in ways.items():
        async with _running(asyncio.Event().wait) as inner, _running(partial(way, inner)) as outer:
            found["awaits_lock"] = awaits_lock(inner)
            found[f"awaited_tasks in {name}"] = hides or awaited_tasks(outer) == [inner]
            found[f"hides_tasks in {name}"] = hides_tasks(outer) == hides
            found[f"awaits_race in {name}"] = awaits_race(outer, {inner}) == is_race
    return found


async def _test_errors() -> dict[str, bool]:
    errors = [JobCancelled(JobCancelledError("a test"))]
    steps = asyncio.Queue[None]()

    async def handle() -> None:
        await steps.get()
        try:
            raise errors[0]  # no variable holds it
        except JobCancelled:
            await steps.get()
            raise

    async with _running(handle) as task:
        frame = outermost_frame(task)
        awaited = innermost_awaitable(task)
        held = errors_held_by(task)
        stays = innermost_awaitable(task) is awaited
        steps.put_nowait(None)
        await _settle()
        found = {
            "innermost_awaitable": stays and innermost_awaitable(task) is not awaited,
            "errors_held_by": errors[0] not in held and errors[0] in errors_held_by(task),
        }
        steps.put_nowait(None)
        with suppress(JobCancelled):
            await task
    trace = trace_within(frame, errors[0].__traceback__)
    return found | {"trace_within": trace is not None and trace.tb_frame is frame}


async def _test_groups() -> dict[str, bool]:
    group = asyncio.TaskGroup()
    may_fail = asyncio.Event()
    may_leave = asyncio.Event()
    members = list[Task]()
    asked = set[tuple[Task, asyncio.TaskGroup, bool]]()

    async def fail() -> None:
        await may_fail.wait()
        raise JobCancelled(JobCancelledError("a test"))

    async def own() -> None:
        async with group:
            members.extend(map(group.create_task, (asyncio.Event().wait(), fail())))
            await may_leave.wait()

    def postpones(task: Task, by: asyncio.TaskGroup, is_owner: bool) -> bool:
        asked.add((task, by, is_owner))
        return True

    async with _running(own) as owner:
        member = members[0]
        try:
            for task in (owner, member):
                intercept_cancels(task, partial(postpones, task))
            may_fail.set()
            await _settle()
            was_in_body = not has_body_ended(group)
            may_leave.set()
            await _settle()
            return {
                "intercept_cancels": asked == {(owner, group, True), (member, group, False)},
                "has_body_ended": was_in_body and has_body_ended(group),
                "tasks_in_groups": member in tasks_in_groups(),
            }
        finally:
            for task in members:
                task.cancel()
