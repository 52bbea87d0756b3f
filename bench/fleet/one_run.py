"""Runs one part on one system. `bench.against.run_with` calls this in a new process."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import resource
import tempfile
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import TypedDict

from bench.fleet.clusters import make_cluster
from bench.fleet.names import SETTING
from bench.fleet.parts import HOLD_TTL_S, PARTS
from bench.fleet.tasks import STORE_ERRORS, describe
from bench.fleet.trial import Plan, Row, Trial
from bench.output import progress

_FEW_FILES = "sh", "-c", 'ulimit -Sn 1024; exec "$@"', "sh"


class Result(TypedDict):
    """The rows that were measured, and why the part broke off, if it did."""

    rows: dict[str, Row]
    broke: str | None


async def measure(
    system: str, command: list[str], part: str, size: int, idle_s: float, wait_s: float
) -> Result:
    """Run a part. `command` runs a node. A cluster that collapses is a result, and no error."""
    _prepare_process()
    command = [*_FEW_FILES, *command] if part == "files" else command
    with (
        tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch,
        make_cluster(system, Path(scratch), command, has_tls=part == "tls") as cluster,
    ):
        target = await asyncio.to_thread(cluster.start)
        async with aclosing(Trial(cluster, target, Plan(size, idle_s, wait_s))) as trial:
            await trial.start_crowds()
            broke = None
            try:
                async with asyncio.timeout(HOLD_TTL_S + 3 * idle_s + wait_s * (2 + size / 1_000)):
                    await trial.insist(partial(trial.own.put, SETTING))
                    await PARTS[part].run(trial)
            except TimeoutError:
                broke = "it took too long"
            except ProcessLookupError:
                broke = "a node has died"
            except STORE_ERRORS as error:
                broke = describe(error)
            if broke:
                progress(f"  broke off: {broke}")
            return Result(rows=trial.rows, broke=broke)


def _prepare_process() -> None:
    """Give this process and its children default settings, and all the files that they may have."""
    for name in list(os.environ):
        if name.startswith(("ETCD", "RAFTSTATE_")):
            del os.environ[name]
    os.environ.update(ETCDCTL_API="3", GRPC_ENABLE_FORK_SUPPORT="0", GRPC_VERBOSITY="NONE")
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    logging.disable()
    gc.disable()
