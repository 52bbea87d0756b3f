"""Runs the members on three nodes, makes outages, and reads every revision of the store at the end."""

from __future__ import annotations

import itertools
import random
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import raftstate
from chaos.discovery.member import ELECTION, MIRRORED, SERVICES, TTL_S, WRITER, Refused, View, digest
from chaos.discovery.verdict import RECOVERY_S_MAX, Look, Outage, Run, Write, judge, summary
from chaos.runner.members import Members
from chaos.runner.notes import read_notes
from chaos.runner.outages import node_fault, three_nodes
from chaos.runner.scenario import Scenario
from chaos.runner.tolerance import TIMEOUT_S
from cluster.local import LocalServices

MEMBERS, SERVICES_EACH = 5, 10
FAULTS = (
    "pause the elected member",
    "kill a majority",
    "cut all links",
    "kill all nodes",
    "pause a majority",
    "cut off the leader",
)
_OUTAGE_S_MAX = 3 * TTL_S
_POLL_S = 0.1


class _Members(Members):
    """Also knows the member of each live service."""

    def __init__(self, url: str, folder: Path, errors: list[str]) -> None:
        super().__init__(folder, errors)
        self.services: dict[str, int] = {}
        self._url = url
        self._folder = folder
        self._numbers, self._service_numbers = itertools.count(), itertools.count()

    def add(self) -> None:
        number = next(self._numbers)
        self.start(number, "chaos.discovery.member", self._url, number, self._folder / f"{number}.jsonl")
        for _ in range(SERVICES_EACH):
            self._start_service(number)

    def replace_service(self, name: str) -> None:
        number = self.services.pop(name)
        self.send(number, name)
        self._start_service(number)

    def kill(self, number: int) -> None:
        super().kill(number)
        self.services = {name: member for name, member in self.services.items() if member != number}

    def _start_service(self, number: int) -> None:
        name = f"{number}-{next(self._service_numbers)}"
        self.services[name] = number
        self.send(number, name)


def play(
    folder: Path, *, seed: int, seconds: float, tell: Callable[[str], None], behind: str | None = None
) -> Run:
    """Play the faults in turns until time is up, and the first two in any case."""
    run = Run(seed)
    with three_nodes(folder, behind) as (cluster, store, url):
        first_revision = store.put("begun", b"").revision
        with closing(_Members(url, folder, run.errors)) as members:
            try:
                for outage in _Stage(cluster, store, members, random.Random(seed)).outages(seconds):
                    run.outages.append(outage)
                    tell(f"{outage.fault}, for {outage.length_s:g} s")
            except (raftstate.RaftstateError, TimeoutError, BrokenPipeError) as error:
                run.errors.append(f"the run broke off: {error!r}")
        _read_revisions(store, first_revision, run)
    run.notes = read_notes(folder, View | Refused)
    return run


class _Stage:
    """Makes the outages, and reads the registry after each."""

    def __init__(
        self, cluster: LocalServices, store: raftstate.Client, members: _Members, draw: random.Random
    ) -> None:
        self._cluster = cluster
        self._store = store
        self._members = members
        self._draw = draw

    def outages(self, seconds: float) -> Iterator[Outage]:
        members, draw = self._members, self._draw
        for _ in range(MEMBERS):
            members.add()
        if all(look.missing for look in self._looks(2 * TIMEOUT_S)):
            raise TimeoutError("the services did not register at the start")
        end_s = time.monotonic() + seconds
        for count, fault in enumerate(itertools.cycle(FAULTS)):
            # The first two exercise every check: leases expire in one, and must outlast the other.
            is_required = count < 2
            if not is_required and time.monotonic() > end_s:
                return
            length_s = _OUTAGE_S_MAX if is_required else round(draw.uniform(TTL_S / 2, _OUTAGE_S_MAX), 1)
            with self._fault(fault):
                time.sleep(length_s / 2)
                for name in draw.sample(list(members.services), 3):
                    members.replace_service(name)
                if count % 2:
                    members.kill(draw.choice(list(members.processes)))
                    members.add()
                time.sleep(length_s / 2)
            yield Outage(fault, length_s, list(members.processes), list(self._looks(RECOVERY_S_MAX)))

    @contextmanager
    def _fault(self, fault: str) -> Iterator[None]:
        if fault == "pause the elected member":
            process = self._members.processes[self._elected()]
            process.send_signal(signal.SIGSTOP)
            yield
            process.send_signal(signal.SIGCONT)
        else:
            with node_fault(self._cluster, fault, self._draw):
                yield

    def _elected(self) -> int:
        """Wait until the elected member has written, and return its number."""
        for _ in self._looks(TIMEOUT_S):
            leader, writer = self._store.election(ELECTION).leader(), self._store.get(WRITER)
            if leader is not None and writer is not None and int(writer.value) == leader.create_revision:
                return int(leader.value)
        raise TimeoutError("no elected member writes")

    def _looks(self, seconds: float) -> Iterator[Look]:
        """Compare the registry with the live services again and again, until the time has passed."""
        began_s, after_s, live = time.monotonic(), 0.0, set(self._members.services)
        while after_s < seconds:
            page = self._store.range(prefix=SERVICES)
            after_s = round(time.monotonic() - began_s, 2)
            listed = {pair.value.decode() for pair in page}
            yield Look(after_s, page.revision, sorted(live - listed), sorted(listed - live))
            time.sleep(_POLL_S)


def _read_revisions(store: raftstate.Client, first_revision: int, run: Run) -> None:
    """Add the store's history to a run. This takes no watch, because the mirrors would share its faults."""
    created: set[tuple[bytes, int]] = set()
    for revision in range(first_revision, store.range(prefix=MIRRORED).revision + 1):
        pairs = list(store.range(prefix=MIRRORED, revision=revision))
        run.digests[revision] = digest((pair.key.removeprefix(MIRRORED), pair.value) for pair in pairs)
        leader = min((pair.create_revision for pair in pairs if pair.key.startswith(ELECTION)), default=0)
        for pair in pairs:
            if pair.key == WRITER and pair.mod_revision == revision:
                run.writes.append(Write(revision, int(pair.value), leader))
            elif pair.key.startswith(SERVICES):
                created.add((pair.key, pair.create_revision))
    run.restored = len(created) - len({key for key, _ in created})


SCENARIO = Scenario(
    help="make outages of up to three TTLs under 50 registered services, an election and mirrors",
    title="Service discovery through outages",
    play=play,
    judge=judge,
    summary=summary,
    notes=lambda run: [*run.outages, *run.writes, *run.notes],
)
