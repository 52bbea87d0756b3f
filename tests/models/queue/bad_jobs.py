"""Functions that child processes import. A job's data say what it does."""

from __future__ import annotations

import asyncio
import ctypes
import os
import signal
import sys
import time

import raftstate
from raftstate.engines.embedded.node import _nodes
from raftstate.models import AsyncJob, Job


def plain(job: Job) -> object:
    match job.data:
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "exit":
            sys.exit(3)
        case "hang":
            time.sleep(5)
        case "keep the GIL":
            job.progress(os.getpid())
            ctypes.PyDLL(None).sleep(600)
        case "report":
            job.log("hello")
            job.step("step", int, "7")
            raise KeyError(job.step("other", int, "8"))
        case {"open": url}:
            with raftstate.connect(url, timeout=60) as store:
                store.put("k", b"")
                return any(node.has_files for node in _nodes.open.values())
    return os.getpid()


async def coroutine(job: AsyncJob) -> object:
    return await asyncio.sleep(5) if job.data == "hang" else plain(job)


def refuse() -> None:
    raise OSError("no database")


def print_and_crash(_: object) -> None:
    print(sys.warnoptions)
    signal.raise_signal(signal.SIGKILL)
