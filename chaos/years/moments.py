"""Runs programs that live for a moment. Each is forked from a parent that has only imported their modules.

A program is a coroutine function that takes a URL and a number, and returns something that fits into JSON.
`python -m chaos.years.moments URL` is the parent. It reads one request a line, and writes one answer a line.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import os
import pkgutil
import signal
import sys
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, NoReturn

from chaos.years import small

Program = Callable[[str, int], Awaitable[Any]]
_PROGRAM_S_MAX = 180


class ProgramError(Exception):
    """A program has failed."""


class Moments:
    """Runs one program at a time."""

    def __init__(self, parent: asyncio.subprocess.Process) -> None:
        self._parent = parent
        self._turn = asyncio.Lock()

    async def run(self, program: Program, n: int = 0) -> Any:
        """Run a program in a new process, and return its result. Raises `ProgramError`."""
        # A caller that gave up would leave its answer to the next one.
        answer = await asyncio.shield(self._ask(f"{program.__module__}:{program.__name__} {n}\n"))
        if "error" in answer:
            raise ProgramError(f"{program.__name__}: {answer['error']}")
        return answer["result"]

    async def _ask(self, request: str) -> dict[str, Any]:
        assert self._parent.stdin is not None
        assert self._parent.stdout is not None
        async with self._turn:
            self._parent.stdin.write(request.encode())
            return json.loads(await self._parent.stdout.readline() or '{"error": "its parent has ended"}')


@asynccontextmanager
async def running_moments(url: str) -> AsyncIterator[Moments]:
    """Run the parent during a block."""
    pipe = asyncio.subprocess.PIPE
    parent = await asyncio.create_subprocess_exec(
        sys.executable, "-m", __name__, url, stdin=pipe, stdout=pipe, limit=1 << 24, start_new_session=True
    )
    try:
        yield Moments(parent)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(parent.pid, signal.SIGKILL)
        await parent.wait()


def be_killed() -> None:
    """End this program as `kill -9` does. Its result is None."""
    os.kill(os.getpid(), signal.SIGKILL)


def _live(program: Program, url: str, n: int, pipe: int) -> NoReturn:
    """Run a program in the child. Also tell what it has imported, so that the next one starts faster."""
    try:
        signal.alarm(_PROGRAM_S_MAX)
        known = set(sys.modules)
        try:
            answer = {"result": asyncio.run(program(url, n))}  # type: ignore[arg-type]
        except Exception as error:  # noqa: BLE001 - the caller gets it
            traceback.print_exc()
            answer = {"error": repr(error)}
        imported = [name for name in sys.modules if name not in known and name.startswith("raftstate.")]
        with open(pipe, "w") as file:
            json.dump([answer, imported], file)
    finally:
        os._exit(0)


def _serve(url: str) -> None:
    small.shorten_sessions()
    for line in sys.stdin:
        name, n = line.split()
        program = pkgutil.resolve_name(name)
        reading, writing = os.pipe()
        child = os.fork()
        if not child:
            _live(program, url, int(n), writing)
        os.close(writing)
        with open(reading) as file:
            told = file.read()
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        silent = {"result": None} if code == -signal.SIGKILL else {"error": f"it ended with exit code {code}"}
        answer, imported = json.loads(told) if told else (silent, [])
        print(json.dumps(answer), flush=True)
        for module in imported:
            importlib.import_module(module)


if __name__ == "__main__":
    _serve(sys.argv[1])
