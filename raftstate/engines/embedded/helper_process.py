"""Hosts a folder for a forked child that can't do so itself.

A child that was forked from the folder's host has inherited its open LMDB files. It may neither use nor close
them, and so can't open them again. If no other process takes the folder over, it starts this module.
So does the child of a queue's worker, which may be killed at any time.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys

from raftstate._util.inherited import leave_to_parent
from raftstate._util.threads import to_thread
from raftstate.errors import FailedPreconditionError

_PROGRAM = """
import sys, raftstate
try:
    store = raftstate.connect(sys.argv[1], keys=False)
except raftstate.RaftstateError as error:
    sys.exit(print(error))
print(flush=True)
sys.stdin.read()
"""


class HelperProcess:
    """A process that keeps a store open until `stop`, or until this process ends."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._process: subprocess.Popen[bytes] | None = None

    async def start(self) -> None:
        """Start it anew, and wait until it has opened the store. Raises `FailedPreconditionError`."""
        await self.stop()
        try:
            # In a session of its own, so that Ctrl-C leaves it to this process when the store closes.
            process = subprocess.Popen(  # noqa: ASYNC220 - returns at once
                [sys.executable, "-P", "-c", _PROGRAM, self._url],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))},
                start_new_session=True,
            )
            self._process = process
            assert process.stdin is not None
            assert process.stdout is not None
            leave_to_parent(process.stdin)
            line = await to_thread(process.stdout.readline)
            problem = line.decode(errors="replace").strip() if line else "it has ended"
        except OSError as error:
            problem = str(error)
        if problem:
            raise FailedPreconditionError(
                f"this process can't host the store, and the process that it started for that has"
                f" failed: {problem}"
            )

    async def stop(self) -> None:
        """Let it close the store, and wait for that."""
        process, self._process = self._process, None
        if process is not None:
            await asyncio.shield(to_thread(process.communicate))
