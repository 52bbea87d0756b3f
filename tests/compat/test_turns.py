"""Released workers and this code take turns on the same jobs, run by run, and no step is repeated.

A *schedule* has a letter for each turn: "r" for the release, and "n" for this code. That side sends messages,
cancels and retries, and then works. With a capital letter it only works, and the other side does the rest.
"""

from __future__ import annotations

import json
import shutil
import subprocess
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

import raftstate
from chaos.live.released import released_command
from raftstate.errors import FailedPreconditionError
from raftstate.models.queue.run import journal
from raftstate.models.queue.run.journal.pacer import Pacer
from tests.compat import turns
from tests.compat.releases import UNORDERED, UNTYPED
from tests.compat.with_models import ROOT
from tests.support.commands import Run

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(600)]

KINDS = {UNTYPED: ("plain",), UNORDERED: ("plain", "typed", "strict")}
ORDERED = "gathers", "two_errors", "dies_in_gather"
"""The programs that note the order of their outcomes."""

_REST = "after 1, after 2"
_LOADED = "load a, load b, save a, save b"
# Label -> its effects, in any order. A step is listed twice if it fails once, or a retry drops it.
EFFECTS = {
    "straight": f"charge, {_REST}",
    "gathers": f"{_LOADED}, {_REST}",
    "follows_order": f"{_LOADED}, pay a, pay b, {_REST}",
    "two_errors": f"load a, load b, refund a, refund b, {_REST}",
    "parallel_waits": f"ask a, ask b, save a, save b, {_REST}",
    "task_group": f"cut, ship, refund, {_REST}",
    "refunds_and_waits": f"ship, refund, mail, mail, {_REST}",
    "refunds_and_fails": f"ship, refund, mail, mail, {_REST}",
    "inner_steps": f"outer, charge, ship, refund, {_REST}",
    "children": f"refund, {_REST}",
    "children.good_child": "pack",
    "children.bad_child": "pack",
    "tidy_cancel": f"book, release, {_REST}",
    "again": "tick 0, tick 1, tick 2",
    "dies": f"charge, pack, ship, ship, {_REST}",
    "dies_in_gather": f"{_LOADED}, pack, ship, ship, {_REST}",
    "from_step": f"charge, pack, pack, ship, ship, {_REST}",
    "from_step_in_gather": f"{_LOADED}, load a, save a, ship, ship, {_REST}",
    "other_way": f"choose, by air, choose, by sea, {_REST}",
    "changed": f"charge, ship, ship, {_REST}",
}
STATUSES = {"children.bad_child": "dead", "tidy_cancel": "cancelled"}


def programs_for(release: str, kind: str) -> list[str]:
    """Return the programs for the main tests. The others have tests of their own."""
    left_out = {"changed", "other_way"}
    if release == UNTYPED:
        left_out |= {*turns.RETRY_FROM}
    if kind == "plain":
        left_out.add("refunds_and_fails")
    if kind == "strict":
        left_out.add("follows_order")  # the release replays it in another order, and then refuses it
    return [label for label in EFFECTS if label not in left_out and "." not in label]


@dataclass
class Release:
    """A process with a release's code. `python`: the command that starts another."""

    name: str
    python: list[str]
    process: subprocess.Popen[str]

    def ask(self, *arguments: Any) -> None:
        print(json.dumps(arguments), file=self.process.stdin, flush=True)

    def answer(self) -> dict[str, Any]:
        return json.loads(self.process.stdout.readline())


@pytest.fixture(scope="module")
def releases(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Release]]:
    folder, found = tmp_path_factory.mktemp("released"), {}
    try:
        for name in KINDS:
            try:
                env, path, python, *_ = released_command(folder / name, name)
            except FailedPreconditionError as error:
                pytest.skip(error.message)  # a copy without the git history
            # 99c2b6cc's export imports PyStemmer, which may not be installed. Jobs don't use it.
            (folder / name / "Stemmer.py").write_text("class Stemmer: ...\n")
            command = [env, f"{path}:{ROOT}", python, "-P"]
            program = [*command, "-c", "from tests.compat import turns; turns.main()"]
            process = subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            found[name] = Release(name, command, process)
        for name, release in found.items():
            assert release.process.stdout.readline().startswith(str(folder / name))
        yield found
    finally:
        for release in found.values():
            release.process.kill()
            release.process.communicate()


@pytest.fixture(autouse=True)
def no_stall(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Fail if a replay has waited in vain for a call, for as long as it does for changed code."""
    stalled, wait = [], Pacer.wait

    def watch(self: Pacer, seconds: float, then: Callable[[], None]) -> bool:
        def time_out() -> None:
            if seconds == journal.CALL_TIMEOUT_S:
                stalled.append(then)
            then()

        return wait(self, seconds, time_out)

    monkeypatch.setattr(Pacer, "wait", watch)
    yield
    assert not stalled


@dataclass
class Table:
    """A store with jobs, and both sides. A queue's name is its kind and its schedule."""

    release: Release
    store: raftstate.Client
    folder: Path
    queues: list[str] = field(default_factory=list)

    def add(self, kind: str, schedule: str, programs: Iterable[str]) -> str:
        name = f"{kind}-{schedule}"
        self.queues.append(name)
        for program in programs:
            self.store.queue(name).add([program, program], id=program)
        return name

    def play(self, *numbers: int) -> dict[str, Any]:
        """Take these turns. Return what was read of the jobs that were dead before the last one."""
        seen = {}
        for turn in numbers:
            for action, letters in (("unblock", "rN"), ("work", "rR")):
                released = [name for name in self.queues if name.partition("-")[2][turn] in letters]
                shared = action, url_of(self.folder), str(self.folder / "effects"), turn
                self.release.ask(*shared, released)
                try:
                    own = turns.act(*shared, [name for name in self.queues if name not in released])
                finally:
                    answer = self.release.answer()
                if action == "unblock":
                    seen = own | answer
        return seen

    def effects(self, queue: str, label: str) -> list[tuple[int, str]]:
        lines = (self.folder / "effects" / f"{queue} {label}").read_text().splitlines()
        return [(int(turn), name) for turn, _, name in (line.partition(" ") for line in lines)]

    def check(self, also: tuple[str, ...] = (), changed: tuple[str, ...] = ()) -> None:
        """Check each job's end, its effects and its "changed" events. `also`: further expected effects."""
        found, expected = {}, {}
        for queue in self.queues:
            for job in self.store.queue(queue).jobs():
                label = job.data[1]
                steps = Counter(name for _, name in self.effects(queue, label) if not name.startswith("saw "))
                events = tuple(each.name for each in job.timeline() if each.kind == "changed")
                found[queue, label] = job.status, steps, events
                wanted = Counter([*EFFECTS[label].split(", "), *also])
                expected[queue, label] = STATUSES.get(label, "done"), wanted, changed
        assert found
        assert found == expected

    def orders_seen(self, queue: str, label: str) -> set[str]:
        """Return the orders in which this code's runs have got the outcomes of a `gather`."""
        schedule = queue.partition("-")[2].lower()
        own = (name for turn, name in self.effects(queue, label) if schedule[turn] == "n")
        return {name.removeprefix("saw ") for name in own if name.startswith("saw ")}


def url_of(folder: Path) -> str:
    return f"embedded:{folder}/store"


@pytest.fixture
def table(release: str, releases: dict[str, Release], tmp_path: Path) -> Iterator[Table]:
    (tmp_path / "effects").mkdir()
    with raftstate.connect(url_of(tmp_path), timeout=60) as store:
        yield Table(releases[release], store, tmp_path)


both = pytest.mark.parametrize("release", KINDS)
unordered = pytest.mark.parametrize("release", [UNORDERED])


@both
def test_jobs_repeat_no_step_while_workers_take_turns(release: str, table: Table) -> None:
    for kind in KINDS[release]:
        programs = programs_for(release, kind)
        for schedule in ("rnrnr", "nrnrn"):
            table.add(kind, schedule, programs)
        for schedule in ("nRNRN", "rNRNR") if kind != "typed" else ():  # strict jobs are typed, too
            table.add(kind, schedule, {*programs} & {*ORDERED, *turns.RETRY_FROM, "dies", "tidy_cancel"})
    table.play(*range(5))
    table.check()
    for queue in table.queues:
        for label in ORDERED:
            orders = table.orders_seen(queue, label)
            # A release records no order. This code then chooses one, and keeps it.
            allowed = [{"ba"}] if "-n" in queue else [{"ab"}, {"ba"}]
            assert orders in allowed, (queue, label)


@unordered
def test_strict_refuses_a_renamed_step_whoever_has_stored_it(table: Table) -> None:
    for schedule in ("rn", "nn", "nr"):
        table.add("strict", schedule, ["renamed"])
    table.play(0, 1)
    for queue in table.queues:
        job = table.store.queue(queue).job("renamed")
        assert (job.status, job.error_type) == ("dead", "raftstate.errors.FailedPreconditionError")
        assert "'bill'" in job.error
        assert "stored under 'charge'" in job.error
        assert table.effects(queue, "renamed") == [(0, "charge")]


@both
def test_the_release_reads_and_continues_a_job_whose_code_has_changed(release: str, table: Table) -> None:
    for kind in KINDS[release]:
        table.add(kind, "nnrrr", ["changed"])
    for seen in table.play(0, 1, 2).values():
        *calls, note, attempt, _ = seen["changed"]["timeline"]
        assert calls == [["wait", "pause", "done"], ["step", "charge", "done"], ["wait", "charged", "done"]]
        assert attempt == ["attempt", "ship", "failed"]
        if release == UNTYPED:
            assert note == ["step", "", "failed"]  # it shows each kind that it doesn't know as unreadable
        else:
            assert note == ["message", "pause", "done"]
            assert seen["changed"]["plan"] == [["ship"], ["pause", "charge", "charged"], []]
    table.play(3, 4)
    table.check(changed=("pause",))


@both
def test_jobs_go_on_after_an_export_by_one_side_and_an_import_by_the_other(
    release: str, table: Table, run: Run, tmp_path: Path
) -> None:
    def command(side: str, *arguments: Any) -> None:
        if side == "n":
            assert run(*arguments).code == 0
        else:
            subprocess.run([*table.release.python, "-m", "raftstate.cli", *arguments], check=True)

    kind, programs = KINDS[release][-1], [*ORDERED, "task_group", "inner_steps", "children"]
    begun_here = table.add(kind, "nnrn", programs)
    table.add(kind, "rnrn", programs)
    table.play(0)
    for side in "rn":
        command(side, "export", tmp_path / f"{side}.jsonl", "--url", url_of(tmp_path))
    for exporter, importer in ("rn", "nr", "nn"):
        folder = tmp_path / f"{exporter}-to-{importer}"
        shutil.copytree(tmp_path / "effects", folder / "effects")
        with raftstate.connect(url_of(folder), timeout=60) as store:
            command(importer, "import", tmp_path / f"{exporter}.jsonl", "--url", url_of(folder))
            copy = Table(table.release, store, folder, table.queues)
            copy.play(1, 2, 3)
            copy.check()
            assert [copy.orders_seen(begun_here, label) for label in ORDERED] == [{"ba"}] * len(ORDERED)


@both
def test_code_is_not_blamed_if_the_release_has_repeated_a_step_whose_error_was_forgotten(
    table: Table,
) -> None:
    table.add("plain", "nrnn", ["refunds_and_fails"])
    table.play(*range(4))
    table.check(also=("ship",))  # in a plain job, only a wait keeps an error


@unordered
def test_a_job_goes_on_if_the_release_has_gone_another_way_after_a_retry_from_a_step(table: Table) -> None:
    for schedule in ("nrnn", "nRnn"):
        table.add("typed", schedule, ["other_way"])
    table.play(*range(4))
    table.check(changed=("by air",))  # the release has replaced results, and has left their old order
