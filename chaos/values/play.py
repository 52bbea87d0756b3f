"""Runs the members on three nodes, makes the faults, and reads the store at the end."""

from __future__ import annotations

import itertools
import random
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import msgspec

import raftstate
from chaos.runner.members import Members
from chaos.runner.notes import read_notes
from chaos.runner.outages import node_fault, three_nodes
from chaos.runner.scenario import Scenario
from chaos.runner.tolerance import TIMEOUT_S
from chaos.values import notes
from chaos.values.member import Usage
from chaos.values.notes import Held, Note
from chaos.values.verdict import Fault, Run, judge, stalls, summary
from cluster.local import LocalServices
from cluster.shifted import CLOCK, shift

FAULTS = (
    "pause a member",
    "kill the leader",
    "cut off a member",
    "delay a member",
    "cut off the leader",
    "kill a member",
    "pause the leader",
    "kill all nodes",
    "pause a majority",
)
REQUIRED_FAULTS = 2
"""These exercise every check, and happen in even the shortest run."""
MEMBERS = 3
"""The first reaches the nodes through proxies. The second has a wrong clock."""
_PROXIED = "member"
_FAULT_S = 2 * notes.TTL_S
_DELAY_MS = 40
_CLOCK_JUMPS_S = (3_600, -3_600, 0.9, -20)


def play(
    folder: Path, *, seed: int, seconds: float, tell: Callable[[str], None], behind: str | None = None
) -> Run:
    """Play the faults in turns until time is up."""
    run = Run(seed)
    with three_nodes(folder, behind) as (cluster, store, url):
        first_revision = store.put(notes.CREDITS, b"0").revision
        with closing(Members(folder, run.errors)) as members:
            try:
                stage = _Stage(folder, cluster, url, members, random.Random(seed))
                for fault in stage.faults(seconds):
                    run.faults.append(fault)
                    tell(fault.name)
                for number in list(members.processes):
                    members.finish(number, timeout_s=TIMEOUT_S)
            except (raftstate.RaftstateError, TimeoutError) as error:
                run.errors.append(f"the run broke off: {error!r}")
        run.hits = store.counter(notes.HITS).get()
        run.updates = store.mapping(notes.USAGE, Usage).get("acme", Usage()).calls
        run.credits = _history(store, notes.CREDITS, first_revision)
    run.notes = read_notes(folder, Note)
    return run


def _history(store: raftstate.Client, key: str, first_revision: int) -> list[int]:
    """Return each value that a counter has had."""
    last = store.get(key)
    assert last is not None
    with store.watch(key, start_revision=first_revision) as watch:
        return [int(watch.next(TIMEOUT_S).value) for _ in range(last.version)]


class _Stage:
    """Makes the faults. After each, it waits until all members work again."""

    def __init__(
        self, folder: Path, cluster: LocalServices, url: str, members: Members, draw: random.Random
    ) -> None:
        self._folder = folder
        self._cluster = cluster
        self._url = url
        self._members = members
        self._draw = draw
        self._numbers = itertools.count()
        self._running: dict[int, int] = {}
        """The number of the member that runs as the first, the second and so on."""
        (folder / CLOCK).touch()

    def faults(self, seconds: float) -> Iterator[Fault]:
        jumps_s = itertools.cycle(_CLOCK_JUMPS_S)
        shift(self._folder, next(jumps_s))
        for role in range(MEMBERS):
            self._start(role)
        self._wait_for_work(Fault("start", 0, time.monotonic_ns(), 0, [*self._running.values()]))
        end_s = time.monotonic() + seconds
        for count, name in enumerate(itertools.cycle(FAULTS)):
            if count >= REQUIRED_FAULTS and time.monotonic() > end_s:
                return
            began_ns = time.monotonic_ns()
            with self._fault(name):
                time.sleep(_FAULT_S)
                healed_ns = time.monotonic_ns()
            fault = Fault(name, began_ns, healed_ns, 0, [*self._running.values()])
            self._wait_for_work(fault)
            yield fault
            shift(self._folder, next(jumps_s))

    def _start(self, role: int) -> None:
        number = self._running[role] = next(self._numbers)
        # Behind a balancer, the member knows no node's address.
        proxies = self._cluster.proxy_client(_PROXIED) if role == 0 and not self._cluster.balancer else {}
        arguments = [
            number,
            self._folder / f"{number}.jsonl",
            self._url,
            msgspec.json.encode(proxies).decode(),
        ]
        self._members.start(number, "chaos.values.member", *arguments, *[self._folder] * (role == 1))

    def _wait_for_work(self, fault: Fault) -> None:
        for _ in range(round(TIMEOUT_S)):
            time.sleep(1)
            fault.until_ns = time.monotonic_ns()
            if not any(stalls(fault, read_notes(self._folder, Note))):
                return

    @contextmanager
    def _fault(self, name: str) -> Iterator[None]:
        links = [(_PROXIED, node) for node in self._cluster.names if not self._cluster.balancer]
        match name:
            case "pause a member":
                process = self._members.processes[self._holder()]
                process.send_signal(signal.SIGSTOP)
                yield
                process.send_signal(signal.SIGCONT)
            case "kill a member":
                role = self._draw.randrange(MEMBERS)
                self._members.kill(self._running[role])
                yield
                self._start(role)
            case "cut off a member":
                self._cluster.cut(links)
                yield
                self._cluster.heal()
            case "delay a member":
                self._cluster.slow(links, _DELAY_MS, 0)
                yield
                self._cluster.heal()
            case _:
                with node_fault(self._cluster, name, self._draw):
                    yield

    def _holder(self) -> int:
        """Return the member that has last had a place, and probably still has one."""
        last = {number: _last_held_ns(self._folder / f"{number}.jsonl") for number in self._running.values()}
        return max(last, key=last.__getitem__)


def _last_held_ns(file: Path) -> int:
    lines = file.read_bytes()[-20_000:].split(b"\n")[1:-1]
    held = (note for note in map(msgspec.json.Decoder(Note).decode, lines) if isinstance(note, Held))
    return max((note.at_ns for note in held), default=0)


SCENARIO = Scenario(
    help="kill, pause and cut off nodes and clients under counters, a mapping, a rate limit and a semaphore",
    title="Shared values through outages",
    play=play,
    judge=judge,
    summary=summary,
    notes=lambda run: [*run.faults, *run.notes],
)
