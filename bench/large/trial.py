"""One run of one system: fills a cluster, and measures each part on it.

The order of the parts matters, because each leaves history for the next. The second pass under load comes
after the parts that are compared with etcd's, so that it changes none of their figures.
"""

from __future__ import annotations

import asyncio
import gc
import os
import shutil
import statistics
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any, NamedTuple

from bench.against import short
from bench.large.cgroups import killed_for_memory
from bench.large.checks import take_sample, until_serving, verify
from bench.large.cluster import Cluster
from bench.large.data import PROBE_KEY, Data
from bench.large.etcd import EtcdCluster
from bench.large.load import Load
from bench.large.raftstate import RaftstateCluster
from bench.large.usage import ProcessTree, disk_mb
from bench.load import without_garbage_collection
from bench.output import progress
from bench.processes import cpu_with_reaped, device_bytes_written
from chaos.errors import UnavailableError
from raftstate import RaftstateError

PARTS = ("restart", "scan", "join", "replace", "compact", "backup", "restore", "lag")
SAMPLE_MEMORY_EVERY_S = 0.1
PROGRESS_EVERY_S = 30.0
STEP_TIMEOUT_S = 1_800
"""For each million keys or 2 GiB of values."""
WRITE_TRIES = 3

Step = Callable[[], Awaitable[None]]


class Plan(NamedTuple):
    """What to measure. The fields are the options of the command."""

    keys: int
    value_bytes: int
    parts: Sequence[str]
    samples: int
    load_seconds: float


async def measure(name: str, options: dict[str, Any], scratch: str, groups: list[str]) -> dict[str, Any]:
    """Measure etcd, or the raftstate that this process imports. Return its settings and its figures.

    `options`: of `Plan`. `groups`: from `memory_groups`. Raises `UnavailableError` if the system fails.
    """
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # nodes start from bytecode, like an installed package
    plan = Plan(**options)
    root, data = Path(scratch), Data(plan.keys, plan.value_bytes)
    cluster = EtcdCluster(root, data) if name == "etcd" else RaftstateCluster(root, data, groups)
    trial = Trial(name, cluster, plan)
    try:
        with without_garbage_collection():
            await trial.run()
    except* (UnavailableError, RaftstateError, cluster.errors, TimeoutError) as errors:
        error: BaseException = errors
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        why = str(error) or "it has not ended in time"
        if any(map(killed_for_memory, groups)):
            why = f"the kernel killed a process at the limit of --memory; {why}"
        raise UnavailableError(f"{name} failed at {trial.step}: {why}") from None
    finally:
        cluster.stop()
        await cluster.disconnect()
    if groups:  # a node's child may be killed without failing the run
        trial.figures["killed_for_memory"] = int(any(map(killed_for_memory, groups)))
    return {"settings": cluster.settings, "figures": trial.figures}


class Trial:
    """The steps of a run. `figures`: what they have measured so far. `step`: the one that is running."""

    def __init__(self, name: str, cluster: Cluster, plan: Plan) -> None:
        self.figures: dict[str, float] = {}
        self.step = "start"
        self._name, self._cluster, self._plan, self._data = name, cluster, plan, cluster.data
        self._tree = ProcessTree()
        self._node_peak_bytes = self._command_peak_bytes = 0
        self._step_began_s = perf_counter()
        self._written = 0
        self._backup = cluster.root / "backup"
        self._backup_sample: dict[bytes, bytes] = {}

    async def run(self) -> None:
        """Start the cluster, and run the steps of the plan."""
        timeout_s = STEP_TIMEOUT_S * max(1, self._data.keys / 1e6, self._data.total_bytes / (2 << 30))
        await self._cluster.start_all()
        async with asyncio.TaskGroup() as group:
            watching = group.create_task(self._watch())
            for name, step in self._steps():
                self.step, self._step_began_s = name, perf_counter()
                async with asyncio.timeout(timeout_s):
                    await self._cluster.connect()
                    gc.collect()
                    await step()
            watching.cancel()

    def _steps(self) -> list[tuple[str, Step]]:
        parts = set(self._plan.parts)
        has_second_pass = "lag" in parts and isinstance(self._cluster, RaftstateCluster)
        steps: list[tuple[str, Step, bool]] = [
            ("fill", self._fill, True),
            ("restart", self._restart, "restart" in parts),
            ("scan", self._scan, "scan" in parts),
            ("steady load", self._steady, "lag" in parts),
            ("join", partial(self._join, "join", self._cluster.wipe), "join" in parts),
            ("replace", partial(self._join, "replace", self._cluster.replace), "replace" in parts),
            ("compact", self._compact, "compact" in parts),
            ("backup", self._back_up, "backup" in parts or "restore" in parts),
            ("restart under load", self._restart_under_load, has_second_pass and "restart" in parts),
            ("compact under load", self._compact_under_load, has_second_pass and "compact" in parts),
            ("backup under load", self._back_up_under_load, has_second_pass and "backup" in parts),
            ("restore", self._restore, "restore" in parts),
        ]
        return [(name, step) for name, step, is_wanted in steps if is_wanted]

    async def _fill(self) -> None:
        cluster, keys = self._cluster, self._data.keys
        tenth = keys // 10
        at_start = await self._bytes_written()
        with self._measured("fill") as first:
            await self._write(range(keys - tenth))
            await self._settle()
        before_last = await self._bytes_written()
        with self._measured("fill") as last:
            await self._write(range(keys - tenth, keys))
            await self._settle()
        self._note(
            {name: (max if name.endswith("_mb") else sum)((first[name], last[name])) for name in first},
            disk_mb=statistics.median(disk_mb(folder) for folder in cluster.folders),
            state_mb=statistics.median(disk_mb(folder, cluster.state_file) for folder in cluster.folders),
            anonymous_mb=statistics.median(map(self._tree.anonymous_bytes, cluster.pids())) / 1e6,
        )
        at_end = await self._bytes_written()
        if at_start is not None and before_last is not None and at_end is not None:
            nodes = len(cluster.folders)
            self._note(
                {
                    "put_device_kb": (at_end - before_last) / nodes / tenth / 1e3,
                    "mean_put_device_kb": (at_end - at_start) / nodes / keys / 1e3,
                }
            )

    async def _restart(self) -> None:
        await self._write(self._data.sample(self._data.load_per_s))
        self._cluster.kill(self._cluster.victim)
        with self._measured("restart") as figures:
            await self._start_victim()
        self._note(figures)

    async def _scan(self) -> None:
        with self._measured("scan") as figures:
            found = await self._cluster.scan()
        if found != self._data.keys:
            raise UnavailableError(f"WRONG DATA: it found {found:,} keys instead of {self._data.keys:,}")
        self._note(figures)

    async def _steady(self) -> None:
        load = self._new_load()
        async with load.running():
            while len(load.lags_ms) < self._plan.samples and not load.was_cut:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        self._note_load("steady", load)

    async def _join(self, name: str, lose: Callable[[int], Awaitable[None]]) -> None:
        cluster, load = self._cluster, self._new_load()
        await lose(cluster.victim)
        snapshots = cluster.count_snapshots(cluster.victim)
        before_mb = disk_mb(cluster.folders[cluster.leader], cluster.state_file)
        async with load.running():
            with self._measured(name) as figures:
                await self._start_victim(is_wiped=True)
        growth_mb = disk_mb(cluster.folders[cluster.leader], cluster.state_file) - before_mb
        self._note(figures | {f"{name}_growth_mb": growth_mb})
        self._note_load(name, load)
        sample = await take_sample(cluster)
        await verify(cluster, cluster.addresses[cluster.victim], sample)
        snapshots = cluster.count_snapshots(cluster.victim) - snapshots
        self._note({f"{name}_snapshots": snapshots, f"{name}_verified_values": len(sample)})

    async def _compact(self) -> None:
        revision = await self._make_history()
        with self._measured("compact") as figures:
            await self._cluster.compact(revision)
        self._note(figures)

    async def _back_up(self) -> None:
        with self._measured("backup", has_command=True) as figures:
            await self._cluster.back_up(self._backup)
        self._note(figures)
        if "restore" in self._plan.parts:
            self._backup_sample = await take_sample(self._cluster)
        else:
            _delete(self._backup)

    async def _restore(self) -> None:
        cluster, folder = self._cluster, self._cluster.root / "restored"
        await cluster.disconnect()
        cluster.stop()  # so that only the restore takes CPU time and disk space
        for each in cluster.folders:
            _delete(each)
        with ExitStack() as running:
            with self._measured("restore", has_command=True) as figures:
                address, command = await cluster.restore(self._backup, folder)
                running.enter_context(cluster.restored_node(command))
                await until_serving(cluster, address)
            self._note(figures, restored_mb=disk_mb(folder, cluster.state_file))
            _delete(self._backup)
            await verify(cluster, address, self._backup_sample)
        self._note({}, restore_verified_values=len(self._backup_sample))

    async def _restart_under_load(self) -> None:
        for load in self._rounds("restart"):
            await self._cluster.connect()
            async with load.running():
                # This waits for the process to end. On the loop, it would hold up the probe, too.
                await asyncio.to_thread(self._cluster.kill, self._cluster.victim)
                await self._start_victim()

    async def _compact_under_load(self) -> None:
        for load in self._rounds("compact"):
            revision = await self._make_history()
            async with load.running():
                await self._cluster.compact(revision)

    async def _back_up_under_load(self) -> None:
        target = self._cluster.root / "backup-under-load"
        for load in self._rounds("backup"):
            async with load.running():
                await self._cluster.back_up(target)
            _delete(target)

    def _rounds(self, name: str) -> Iterator[Load]:
        """Yield the same load until it has enough samples of the lag, and then note its figures."""
        load, rounds = self._new_load(), 0
        while len(load.lags_ms) < self._plan.samples:
            yield load
            rounds += 1
        self._note({f"{name}_loaded_s": load.seconds / rounds})
        self._note_load(name, load)

    def _new_load(self) -> Load:
        return Load(self._cluster, self._plan.load_seconds)

    async def _start_victim(self, *, is_wiped: bool = False) -> None:
        cluster = self._cluster
        async with asyncio.TaskGroup() as group:
            group.create_task(cluster.start(cluster.victim, is_wiped=is_wiped))
            group.create_task(until_serving(cluster, cluster.addresses[cluster.victim]))

    async def _make_history(self) -> int:
        """Overwrite a tenth of the keys, and return a revision after that."""
        await self._write(self._data.sample(self._data.keys // 10))
        revision = await self._cluster.put([(PROBE_KEY, b"1")])
        await self._settle()
        return revision

    async def _write(self, numbers: Sequence[int]) -> None:
        """Write these keys as fast as the system takes them."""
        cluster = self._cluster
        starts = iter(range(0, len(numbers), cluster.batch_puts))

        async def write_batches() -> None:
            for start in starts:
                pairs = self._data.pairs(numbers[start : start + cluster.batch_puts])
                for tries in range(1, WRITE_TRIES + 1):
                    try:
                        await cluster.put(pairs)
                        break
                    except cluster.errors:
                        if tries == WRITE_TRIES:
                            raise
                self._written += len(pairs)

        async with asyncio.TaskGroup() as group:
            for _ in range(cluster.writers):
                group.create_task(write_batches())

    async def _settle(self) -> None:
        """Wait until all nodes have applied all writes."""
        await asyncio.gather(*(until_serving(self._cluster, address) for address in self._cluster.addresses))

    async def _bytes_written(self) -> int | None:
        """Sync, and return the bytes that the device has got. None: the folder has no block device."""
        await asyncio.to_thread(os.sync)
        return device_bytes_written(self._cluster.root)

    @contextmanager
    def _measured(self, name: str, *, has_command: bool = False) -> Iterator[dict[str, float]]:
        """Yield a dict that gets the block's time, CPU time and peaks of memory at its end."""
        figures: dict[str, float] = {}
        self._node_peak_bytes = self._command_peak_bytes = 0
        cpu_s, began_s = cpu_with_reaped(), perf_counter()
        yield figures
        figures[f"{name}_s"] = perf_counter() - began_s
        figures[f"{name}_cpu_s"] = cpu_with_reaped() - cpu_s
        self._sample_memory()
        figures[f"{name}_peak_mb"] = self._node_peak_bytes / 1e6
        if has_command:
            figures[f"{name}_command_peak_mb"] = self._command_peak_bytes / 1e6

    async def _watch(self) -> None:
        """Sample the memory, report long steps, and raise `UnavailableError` if a node ends."""
        reported_s = perf_counter()
        while True:
            self._cluster.check_nodes()
            self._sample_memory()
            if perf_counter() - max(reported_s, self._step_began_s) >= PROGRESS_EVERY_S:
                reported_s = perf_counter()
                written = f", {self._written:,} keys" if self.step == "fill" else ""
                progress(
                    f"  {self._name}, {self.step}: {reported_s - self._step_began_s:.0f} s so far{written}"
                )
            await asyncio.sleep(SAMPLE_MEMORY_EVERY_S)

    def _sample_memory(self) -> None:
        self._tree.update()
        nodes_bytes = map(self._tree.anonymous_bytes, self._cluster.pids())
        self._node_peak_bytes = max([self._node_peak_bytes, *nodes_bytes])
        if self._cluster.command_pid is not None:
            command_bytes = self._tree.anonymous_bytes(self._cluster.command_pid)
            self._command_peak_bytes = max(self._command_peak_bytes, command_bytes)

    def _note_load(self, name: str, load: Load) -> None:
        figures = load.figures()
        if "steady_lag_p99_ms" in self.figures:
            figures["lag_over_steady"] = figures["lag_p99_ms"] / self.figures["steady_lag_p99_ms"]
        self._note({f"{name}_{figure}": value for figure, value in figures.items()})

    def _note(self, figures: dict[str, float], **more: float) -> None:
        """Keep figures, and print them at once, so that they outlast a later failure."""
        figures = figures | more
        self.figures |= figures
        progress(f"  {self._name}: " + ", ".join(f"{name} {short(value)}" for name, value in figures.items()))


def _delete(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()
