"""Workers of 0.8.0 and this code take turns on the same jobs, run by run, and no step is repeated.

A *schedule* has a letter for each turn: "r" for the release, and "n" for this code. That side sends messages,
cancels and retries, and then works. With a capital letter it only works, and the other side does the rest.

The jobs of the releases before 0.8.0 come from stored samples; see `with_turns`.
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
from raftstate.errors import FailedPreconditionError
from raftstate.models.queue.run import journal
from raftstate.models.queue.run.journal.settling import Pacer
from raftstate.models.queue.stored.wait_keys import StepRow, below
from tests.compat import held, turns, with_turns
from tests.compat.releases import NEWEST, with_file
from tests.support.commands import Run

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(600)]

KINDS = "plain", "scoped", "typed", "strict"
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
    "long_names": f"charge, {_REST}",
    "inserted": f"charge, {_LOADED}, pay a, pay b, {_REST}",
    "swapped": "load, pay x, pay x",
}
STATUSES = {"children.bad_child": "dead", "tidy_cancel": "cancelled"}


def steps_of(label: str) -> Counter[str]:
    return Counter(EFFECTS[label].split(", "))


@dataclass
class Release:
    """A process with a release's code. `python`: the command that starts another."""

    python: list[str]
    process: subprocess.Popen[str]

    def ask(self, *arguments: Any) -> None:
        print(json.dumps(arguments), file=self.process.stdin, flush=True)

    def answer(self) -> dict[str, Any]:
        return json.loads(self.process.stdout.readline())


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Release]:
    folder = tmp_path_factory.mktemp("released") / NEWEST
    try:
        command = with_turns.python_of(NEWEST, folder)
    except FailedPreconditionError as error:
        pytest.skip(error.message)  # a copy without the git history
    program = [*command, "-c", "from tests.compat import turns; turns.main()"]
    with subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline().startswith(str(folder))
            yield Release(command, process)
        finally:
            process.kill()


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

    release: Release | None
    store: raftstate.Client
    folder: Path
    queues: list[str] = field(default_factory=list)

    def add(self, kind: str, schedule: str, programs: Iterable[str]) -> str:
        name = f"{kind}-{schedule}"
        self.queues.append(name)
        for program in programs:
            self.store.queue(name).add([program, program], id=program)
        return name

    def play(self, *numbers: int, only: str | None = None) -> dict[str, Any]:
        """Take these turns. Return what was read of the jobs that were dead before the last one.

        `only`: one half of each turn, "unblock" or "work".
        """
        seen = {}
        for turn in numbers:
            for action, letters in (("unblock", "rN"), ("work", "rR")):
                if only not in (None, action):
                    continue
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

    def go_on(self) -> None:
        """Take the turns of a stored sample that are left, which are all this code's."""
        schedules = {name: name.partition("-")[2] for name in self.queues}
        for turn in range(max(map(len, schedules.values()))):
            own = [name for name, schedule in schedules.items() if schedule[turn : turn + 1] == "n"]
            for action in ("unblock", "work"):
                turns.act(action, url_of(self.folder), str(self.folder / "effects"), turn, own)

    def command(self, run: Run, side: str, *arguments: Any) -> None:
        if side == "n":
            assert run(*arguments).code == 0
        else:
            subprocess.run([*self.release.python, "-m", "raftstate", *arguments], check=True)

    def topics(self, label: str) -> set[str | None]:
        """Return the topics that this job waits for, in any queue."""
        return {it.topic for name in self.queues for it in self.store.queue(name).job(label).waiting_for}

    def has_rows(self, queue: str, label: str, kind: StepRow) -> bool:
        job = self.store.queue(queue).job(label)._async
        return bool(self.store.range(*below(job._rows.keys_of(job._record).of_run(kind)), limit=1).kvs)

    def effects(self, queue: str, label: str) -> list[tuple[int, str]]:
        lines = (self.folder / "effects" / f"{queue} {label}").read_text().splitlines()
        return [(int(turn), name) for turn, _, name in (line.partition(" ") for line in lines)]

    def steps(self, queue: str, label: str) -> Counter[str]:
        return Counter(name for _, name in self.effects(queue, label) if not name.startswith("saw "))

    def check(self, changed: tuple[str, ...] = ()) -> None:
        """Check each job's end, its effects, its changes and warnings."""
        found, expected = {}, {}
        for queue in self.queues:
            for job in self.store.queue(queue).jobs():
                label = job.data[1]
                kinds = ("changed",) if changed else ("changed", "warning")
                events = tuple(each.name for each in job.timeline() if each.kind in kinds)
                found[queue, label] = job.status, self.steps(queue, label), events
                expected[queue, label] = STATUSES.get(label, "done"), steps_of(label), changed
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
def table(release: Release, tmp_path: Path) -> Iterator[Table]:
    (tmp_path / "effects").mkdir()
    with raftstate.connect(url_of(tmp_path), timeout=60) as store:
        yield Table(release, store, tmp_path)


def test_jobs_repeat_no_step_while_workers_take_turns(table: Table) -> None:
    for kind in KINDS:
        programs = with_turns.programs_for(NEWEST, kind)
        for schedule in ("rnrnr", "nrnrn"):
            table.add(kind, schedule, programs)
        for schedule in ("nRNRN", "rNRNR") if kind != "typed" else ():  # strict jobs are typed, too
            table.add(kind, schedule, {*programs} & {*ORDERED, *turns.RETRY_FROM, "dies", "tidy_cancel"})
    table.play(*range(5))
    table.check()
    for queue in table.queues:
        for label in ORDERED:
            assert table.orders_seen(queue, label) == {"ba"}, (queue, label)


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


def test_the_release_reads_and_continues_a_job_whose_code_has_changed(table: Table) -> None:
    for kind in KINDS:
        table.add(kind, "nnrrr", ["changed"])
    for seen in table.play(0, 1, 2).values():
        *calls, note, attempt, _ = seen["changed"]["timeline"]
        assert calls == [["wait", "pause", "done"], ["step", "charge", "done"], ["wait", "charged", "done"]]
        assert attempt == ["attempt", "ship", "failed"]
        assert note == ["changed", "pause", "done"]
        assert seen["changed"]["plan"] == [["ship"], ["pause", "charge", "charged"], []]
    table.play(3, 4)
    table.check(changed=("pause",))


def test_jobs_go_on_after_an_export_by_one_side_and_an_import_by_the_other(
    table: Table, run: Run, tmp_path: Path
) -> None:
    kind, programs = KINDS[-1], [*ORDERED, "task_group", "inner_steps", "children"]
    begun_here = table.add(kind, "nnrn", programs)
    table.add(kind, "rnrn", programs)
    table.play(0)
    for side in "rn":
        table.command(run, side, "export", tmp_path / f"{side}.jsonl", "--url", url_of(tmp_path))
    for exporter, importer in ("rn", "nr", "nn"):
        folder = tmp_path / f"{exporter}-to-{importer}"
        shutil.copytree(tmp_path / "effects", folder / "effects")
        with raftstate.connect(url_of(folder), timeout=60) as store:
            table.command(run, importer, "import", tmp_path / f"{exporter}.jsonl", "--url", url_of(folder))
            copy = Table(table.release, store, folder, table.queues)
            copy.play(1, 2, 3)
            copy.check()
            assert [copy.orders_seen(begun_here, label) for label in ORDERED] == [{"ba"}] * len(ORDERED)


def test_the_release_repeats_no_step_whose_error_a_plain_job_has_kept(table: Table) -> None:
    table.add("plain", "nrnn", ["refunds_and_fails"])
    table.play(*range(4))
    table.check()


def test_a_job_goes_on_if_the_release_has_gone_another_way_after_a_retry_from_a_step(table: Table) -> None:
    for schedule in ("nrnn", "nRnn"):
        table.add("typed", schedule, ["other_way"])
    table.play(*range(4))
    table.check()


def test_a_job_with_a_former_order_repeats_no_step(table: Table) -> None:
    for kind in {*KINDS} - {"strict", "scoped"}:
        for schedule in ("nnrnrn", "nnrrnn", "nnnrnr", "nrnrnr"):
            table.add(kind, schedule, ["inserted"])
    table.play(0, 1)
    assert all(
        table.has_rows(name, "inserted", StepRow.FORMER_ORDER) for name in table.queues if "-nn" in name
    )
    table.play(2, 3, 4, 5)
    for queue in table.queues:
        assert table.steps(queue, "inserted") == steps_of("inserted")
        assert table.store.queue(queue).job("inserted").status == "done"


def test_the_release_leaves_a_held_job_alone_until_it_is_answered(table: Table) -> None:
    for schedule in ("nrnrrrn", "nrnrNnr", "nrnrRrn"):  # the fingerprints outlast the release's turn
        table.add(KINDS[-1], schedule, ["swapped"])
    table.play(0, 1, 2)
    for answer in None, False, "yes":
        for name in table.queues:
            job = table.store.queue(name).job("swapped")
            job.send("other") if answer is None else job.send(turns.HELD, answer)
        table.play(3, only="work")
        assert table.topics("swapped") == {turns.HELD}, answer
    table.play(4, 5, 6)
    table.check()


def test_a_child_keeps_its_keys_in_a_retry_and_gets_new_ones_when_it_is_dropped(table: Table) -> None:
    for schedule in ("nr", "rn", "nN", "nR"):
        table.add("typed", schedule, ["child_dies", "child_dropped"])
    table.play(0, 1)
    for queue in table.queues:
        for label, count in ("child_dies", 1), ("child_dropped", 2):
            keys = [name for _, name in table.effects(queue, f"{label}.pay") if name.startswith("saw ")]
            assert (len(keys), len(set(keys))) == (2, count)
        assert [job.status for job in table.store.queue(queue).jobs()] == ["done"] * 5


def test_messages_holds_and_former_orders_outlast_the_other_side_s_export_and_import(
    table: Table, run: Run, tmp_path: Path
) -> None:
    for schedule in ("nnnnrnr", "nnnRnrn"):
        table.add("typed", schedule, ["inserted", "parallel_waits", "swapped"])
    table.play(0, 1, 2)
    for name in table.queues:
        table.store.queue(name).job("inserted").send("paid a", 1)
        table.store.queue(name).job("parallel_waits").send("rest 2", 1)
        table.store.queue(name).add(["parallel_waits", "late"], id="late")
    table.play(2, only="work")
    for name in table.queues:
        table.store.queue(name).job("inserted").send("rest 1", 1)  # it is copied into its wait
        table.store.queue(name).job("late").send("answer b", 1)  # it is handed over
    for side in "rn":
        table.command(run, side, "export", tmp_path / f"{side}.jsonl", "--url", url_of(tmp_path))
    for exporter, importer in ("rn", "nr", "nn"):
        folder = tmp_path / f"{exporter}-to-{importer}"
        shutil.copytree(tmp_path / "effects", folder / "effects")
        with raftstate.connect(url_of(folder), timeout=60) as store:
            table.command(run, importer, "import", tmp_path / f"{exporter}.jsonl", "--url", url_of(folder))
            copy = Table(table.release, store, folder, table.queues)
            copy.play(3, only="work")
            assert copy.topics("swapped") == {turns.HELD}
            copy.play(4, 5, 6)
            for name in copy.queues:
                for job in store.queue(name).jobs():
                    program, label = job.data
                    assert (job.status, copy.steps(name, label)) == ("done", steps_of(program))


stored = pytest.mark.parametrize("sample", with_file("turns.tar.xz"), ids=lambda path: path.name)


def check_sample(sample: Path, store: raftstate.Client, folder: Path, queues: dict[str, list[str]]) -> None:
    """Let the jobs that one release has begun go on, and check their ends and the order of their outcomes."""
    table = Table(None, store, folder, [*queues])
    table.go_on()
    table.check()
    # A job without a stored order gets one in its next replay, and keeps it.
    allowed = [{"ab"}, {"ba"}] if sample.name in with_turns.UNORDERED else [{"ba"}]
    for queue, programs in queues.items():
        assert all(store.queue(queue).job(program) is not None for program in programs)
        for label in ORDERED:
            assert table.orders_seen(queue, label) in allowed, (queue, label)


@stored
def test_the_jobs_of_a_stored_sample_repeat_no_step(sample: Path, tmp_path: Path) -> None:
    folder = held.unpack(sample / "turns.tar.xz", tmp_path)
    with raftstate.connect(url_of(folder), timeout=60) as store:
        check_sample(sample, store, folder, with_turns.begun_by(sample.name))


@stored
def test_the_jobs_of_a_stored_export_repeat_no_step(sample: Path, run: Run, tmp_path: Path) -> None:
    folder = held.unpack(sample / "turns.tar.xz", tmp_path) / "exported"
    assert run("import", folder / "jobs.jsonl", "--url", url_of(folder), "--timeout", "60").code == 0
    with raftstate.connect(url_of(folder), timeout=60) as store:
        check_sample(sample, store, folder, with_turns.exported_by(sample.name))


@stored
def test_stored_jobs_that_two_releases_have_run_repeat_no_step(sample: Path, tmp_path: Path) -> None:
    folder = held.unpack(sample / "turns.tar.xz", tmp_path)
    with raftstate.connect(url_of(folder), timeout=60) as store:
        for queue, programs in with_turns.shared_by(sample.name).items():
            table = Table(None, store, folder, [queue])
            table.go_on()
            if programs == ["inserted"]:
                assert table.steps(queue, "inserted") == steps_of("inserted")
                assert store.queue(queue).job("inserted").status == "done"
            elif programs == ["refunds_and_fails"]:
                # The release has shipped after its refund, so a person must look before the job ends.
                [label] = programs
                assert table.steps(queue, label) == steps_of(label) + Counter(["ship"])
                assert [it.name for it in store.queue(queue).job(label).waiting_for] == [
                    "held: payment refund"
                ]
            elif programs == ["other_way"] and sample.name in with_turns.UNORDERED:
                table.check(changed=("by air",))  # it has replaced results, and left their old order
            else:
                table.check()
