"""Runs the services on three nodes, changes their settings, and calls the roll after each fault."""

from __future__ import annotations

import itertools
import random
import re
import resource
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import raftstate
from chaos.fleet.member import (
    ANSWERS,
    BUSY,
    ROLL_CALL,
    SERVICES,
    SETTINGS,
    TTL_S,
    WRITTEN,
    Note,
    Written,
    lock_of,
)
from chaos.fleet.quota import cpu_s, limited
from chaos.fleet.verdict import RECOVERY_S_MAX, Outage, Run, Stored, judge, summary
from chaos.runner.members import Members
from chaos.runner.notes import read_notes
from chaos.runner.outages import node_fault, three_nodes
from chaos.runner.scenario import Scenario
from chaos.runner.tolerance import TIMEOUT_S, tolerating_outages
from cluster.local import LocalServices
from raftstate.supervisor import SERVE_COMMAND

SERVICES_DEFAULT, PROCESSES = 300, 3
_LONG_S = TTL_S + 2
"""A lease that is not renewed ends within this time."""
ROLLING = "restart all nodes in turn, with a CPU quota"
QUOTA_FACTOR = 2.5
"""The quota of each node is this multiple of what the busiest one needs for the idle fleet."""
FAULTS = (
    ("kill the leader", 2.0),
    ("cut off the leader", _LONG_S),
    ("kill all nodes", _LONG_S),
    ("stop the leader", 0.0),
    (ROLLING, 0.0),
    ("cut all links", 1.5),
    ("pause the leader", _LONG_S),
    ("stop all nodes", 0.0),
)
_REQUIRED_FAULTS = 3
_FILES_MIN = 4_096
_CHANGE_PAUSE_S, _POLL_S = 1.0, 0.25
_STATUS_CALLS = re.compile(r'(?m)^grpc_server_started_total\{.*grpc_method="Status".*\} (\S+)$')


def play(
    folder: Path,
    *,
    seed: int,
    seconds: float,
    tell: Callable[[str], None],
    services: int = SERVICES_DEFAULT,
    behind: str | None = None,
    faults: Sequence[tuple[str, float]] = FAULTS,
    command: Sequence[str] = SERVE_COMMAND,
) -> Run:
    """Play the faults in turns until time is up, and the first three in any case.

    `command` runs the nodes until the fault `ROLLING` restarts them with this code.
    """
    run = Run(seed, services)
    with three_nodes(folder, behind, command) as (cluster, store, url):
        try:
            stage = _Stage(cluster, store, run)
            with closing(Members(folder, run.errors, own_sessions=True)) as members:  # each node has one, too
                for number in range(PROCESSES):
                    its_services = range(number, services, PROCESSES)
                    members.start(
                        number, "chaos.fleet.member", url, folder / f"{number}.jsonl", *its_services
                    )
                stage.play(faults, seconds, tell)
            pairs = store.scan(prefix=WRITTEN)
            run.stored = {pair.key.decode(): Stored(pair.mod_revision, pair.version) for pair in pairs}
        except (raftstate.RaftstateError, OSError) as error:
            run.errors.append(f"the run broke off: {error!r}")
    run.notes += read_notes(folder, Note)
    return run


class _Stage:
    """Makes the outages, and adds them to a run."""

    def __init__(self, cluster: LocalServices, store: raftstate.Client, run: Run) -> None:
        self._cluster = cluster
        self._store = store
        self._run = run
        self._draw = random.Random(run.seed)
        self._changes = itertools.count()
        self._metrics = {node.name: node.metrics_address for node in store.status() if not node.error}
        self._registry: set[tuple[str, int]] = set()
        numbers = range(run.services)
        self._roll = {f"service {number}" for number in numbers}
        self._roll |= {f"lock {lock}" for lock in map(lock_of, numbers) if lock}

    def play(self, faults: Sequence[tuple[str, float]], seconds: float, tell: Callable[[str], None]) -> None:
        self._wait_for_start()
        tell(f"{self._run.services} services run")
        end_s = time.monotonic() + seconds
        with self._changing_settings():
            for count, (fault, length_s) in enumerate(itertools.cycle(faults)):
                if count >= _REQUIRED_FAULTS and time.monotonic() > end_s:
                    break
                tell(f"{fault}, for {length_s:g} s")
                self._run.outages.append(self._outage(fault, length_s))
                if self._run.outages[-1].absent:
                    break
        # A service that answers has had every change delivered.
        self._require_all("at the end")

    def _wait_for_start(self) -> None:
        end_s = time.monotonic() + 2 * TIMEOUT_S
        while len(self._registry) < self._run.services:
            if time.monotonic() > end_s:
                raise TimeoutError(f"only {len(self._registry)} services registered at the start")
            time.sleep(_POLL_S)
            self._registry = self._read_registry()
        self._require_all("at the start")
        self._registry = self._read_registry()  # a service may have needed a second try

    def _require_all(self, when: str) -> None:
        absent = self._call_roll()
        if absent:
            self._run.errors.append(f"{when}, {len(absent)} did not answer, such as {absent[0]}")

    def _outage(self, fault: str, length_s: float) -> Outage:
        time.sleep(self._draw.uniform(0, _CHANGE_PAUSE_S))
        term, calls, began_s = self._term(), self._status_calls(), time.monotonic()
        if fault == ROLLING:
            ended = self._restart_in_turn()
        else:
            with node_fault(self._cluster, fault, self._draw) as ended:
                time.sleep(length_s)
        healed_s = time.monotonic()
        absent = self._call_roll()
        back_s = time.monotonic() - healed_s
        time.sleep(max(0, _LONG_S - back_s))
        before, self._registry = self._registry, self._read_registry()
        # A restarted node counts from 0.
        earlier_calls = sum(count for node, count in calls.items() if node not in ended)
        return Outage(
            fault=fault,
            began_s=began_s,
            ended_s=time.monotonic(),
            no_majority_s=0 if fault.endswith(("the leader", ROLLING)) else round(healed_s - began_s, 2),
            back_s=round(back_s, 2),
            absent=absent,
            unregistered=sorted(key for key, _ in before - self._registry),
            elections=self._term() - term,
            status_calls=sum(self._status_calls().values()) - earlier_calls,
        )

    def _restart_in_turn(self) -> list[str]:
        """Restart each node as an upgrade does, while the others have a quota. Return the nodes."""
        cluster, names = self._cluster, list(self._cluster.names)
        before_s = {pid: cpu_s(pid) for pid in map(cluster.pid, names)}
        time.sleep(TTL_S / 3)  # each service renews once
        cores = QUOTA_FACTOR * max(cpu_s(pid) - used_s for pid, used_s in before_s.items()) / (TTL_S / 3)
        for name in names:
            with limited([cluster.pid(other) for other in names if other != name], cores):
                cluster.upgrade(name)
                end_s = time.monotonic() + RECOVERY_S_MAX
                while not self._is_healthy():
                    if time.monotonic() > end_s:
                        raise TimeoutError(f"the cluster has not recovered from the restart of {name}")
                    time.sleep(_POLL_S)
        return names

    def _is_healthy(self) -> bool:
        return all(node.leader_id and not node.error for node in self._store.status())

    def _call_roll(self) -> list[str]:
        """Wait until each service, and a holder of each lock, has written. Return those that have not."""
        end_s, revision = time.monotonic() + RECOVERY_S_MAX, self._change(ROLL_CALL)
        while True:
            # A service names the call that it answers. A holder's write is empty.
            answers = (
                pair
                for pair in self._store.scan(prefix=ANSWERS)
                if int(pair.value or pair.mod_revision) >= revision
            )
            absent = self._roll - {pair.key.decode().removeprefix(ANSWERS) for pair in answers}
            if not absent or time.monotonic() > end_s:
                return sorted(absent)
            time.sleep(_POLL_S)

    def _change(self, value: bytes) -> int:
        key = f"{SETTINGS}{next(self._changes)}"
        revision = self._store.put(key, value).revision
        self._run.notes.append(Written(key, revision))
        return revision

    @contextmanager
    def _changing_settings(self) -> Iterator[None]:
        stop = threading.Event()

        def keep_changing() -> None:
            while not stop.wait(_CHANGE_PAUSE_S):
                with tolerating_outages(BUSY):
                    self._change(b"")

        with ThreadPoolExecutor() as pool:
            changing = pool.submit(keep_changing)
            try:
                yield
            finally:
                stop.set()
            changing.result()

    def _read_registry(self) -> set[tuple[str, int]]:
        """A key that was lost and put back has another create revision."""
        return {(pair.key.decode(), pair.create_revision) for pair in self._store.scan(prefix=SERVICES)}

    def _term(self) -> int:
        return max(node.term for node in self._store.status())

    def _status_calls(self) -> dict[str, int]:
        calls = {}
        for node, address in self._metrics.items():
            with build_opener(ProxyHandler({})).open(
                f"http://{address}/metrics", timeout=TIMEOUT_S
            ) as answer:
                calls[node] = round(sum(map(float, _STATUS_CALLS.findall(answer.read().decode()))))
        return calls


def _raise_limit_of_files() -> str:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= hard < _FILES_MIN:
        return f"fleet needs {_FILES_MIN:,} open files, but `ulimit -Hn` is {hard:,}: raise it"
    if 0 <= soft < _FILES_MIN:
        resource.setrlimit(resource.RLIMIT_NOFILE, (_FILES_MIN, hard))
    return ""


SCENARIO = Scenario(
    help=f"kill, cut off and restart nodes under {SERVICES_DEFAULT} services, each with a client of its own",
    title="A fleet through outages",
    play=play,
    judge=judge,
    summary=summary,
    notes=lambda run: [*run.outages, *run.notes],
    prepare=_raise_limit_of_files,
)
