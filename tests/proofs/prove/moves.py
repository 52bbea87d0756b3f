"""Tests that work goes on unchanged in another store: `python -m tests.proofs.prove.moves`.

Random work on all models begins in one store. Then a move, an import or a restore makes a copy, and the same
work goes on in both. Later the copy is copied again. In the end, programs must see the same in both stores,
steps must have got the same idempotency keys, and no reader may have missed anything.

    --seeds N        how many seeds to try (10)
    --seed-base S    the first seed (0)
    --minutes M      begin no new seed after M minutes

Exit codes: 0: all seeds passed; 1: one failed.
"""

from __future__ import annotations

import argparse
import math
import random
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any
from unittest.mock import patch

import raftstate
from raftstate import JobContext, cli
from raftstate.testing import JobDriver

WAYS = "move", "import", "restore"
_SUPPLIERS = "acme", "bolt", "zenith"
_ROUNDS, _ACTIONS = 3, 45
_APPROVAL, _ANSWER = raftstate.Topic("approval", int), raftstate.Topic("answer", int)
_STATES = {"idle": {"go": "busy"}, "busy": {"go": "idle"}}

_paid: list[tuple[str, str, str]] = []
"""The job or workflow, the name and the idempotency key of each step that has run."""


def _pay(payer: str, step: str) -> str:
    _paid.append((payer, step, raftstate.idempotency_key()))
    return step


@raftstate.job(retries=0)
def supplier(job: JobContext, name: str) -> str:
    answer = job.receive(_ANSWER)
    job.emit("offer", answer)
    return f"{name} {answer}"


@raftstate.job(retries=0)
def order(job: JobContext, names: list[str]) -> list[Any]:
    job.log("begun")
    job.step("quote", _pay, job.id, "quote")
    children = [job.start(name, supplier, name) for name in names]
    approvals = []
    for number in range(2):
        approvals.append(job.receive(_APPROVAL, name=f"approval {number}"))
        job.log(f"approved {approvals}")
        job.progress(number)
        job.step(f"pay {number}", _pay, job.id, f"pay {number}")
    first = job.join("first", children, first=True)
    job.log(f"took {first}")
    return [approvals, first]


def command(*arguments: object) -> None:
    """Run a `raftstate` command in this process, and require that it succeeds."""
    argv, code = ["raftstate", *map(str, arguments), "--timeout", "60"], None
    with tempfile.TemporaryFile("w") as output, redirect_stdout(output), patch.object(sys, "argv", argv):
        try:
            cli.main()
        except SystemExit as ended:
            code = ended.code
    assert code == 0, argv


def copy(way: str, source: str, target: str, between: Path) -> None:
    """Copy a store. `between`: a new path for the export or the backup."""
    if way == "import":
        command("export", between, "--url", source)
        command("import", between, "--url", target)
        return
    if way == "restore":
        command("backup", between, "--url", source)
    command("restore", between if way == "restore" else source, "--into", target, "--prefix", "")


def take(follower: Any, count: float = math.inf) -> list[Any]:
    """Return the updates that are there now, up to `count`."""
    found: list[Any] = []
    with follower:
        while len(found) < count:
            try:
                found.append(follower.next(0))
            except (raftstate.WaitTimeoutError, raftstate.ClosedError):
                break
            except raftstate.DeadlineError:
                continue  # a busy machine has not answered in time, so there may be more
    return found


_FOLLOWERS: dict[str, Callable[..., Any]] = {
    "job": lambda store, name, after: store.queue(order).job(name).follow(after=after),
    "stream": lambda store, name, after: store.queue(order).job(name).events(after=after),
    "chat": lambda store, name, after: store.conversation(name).follow(after=after),
    "workflow": lambda store, name, after: store.workflow(name).follow(after=after),
    "events": lambda store, name, after: store.workflow(name).events.follow(after=after),
    "agent": lambda store, name, after: store.agent(name).follow(after=after),
    "file": lambda store, name, after: store.follow_file(name, after=after),
}


def _view(updates: list[Any]) -> dict[str, Any]:
    """Return what a reader shows after these updates."""
    view: dict[str, Any] = defaultdict(list)
    for each in updates:
        match each.kind:
            case "deleted":
                view.clear()
            case "status" | "end":
                view["status"] = each.data.status, each.data.result
            case "progress" | "details":
                view[each.kind] = each.data
            case "message" | "edit":
                view[f"message {each.data.position}"] = each.data.content
            case "log":
                view["log"].append(each.data)
            case "checkpoint":
                view[f"checkpoint {each.data.id}"] = each.data.checksum
            case "step":
                view["steps"].append(each.data.name)
            case "data":
                view["bytes"] += each.data
            case _:
                view["events"].append((each.kind, each.data))
    if "log" in view:  # a job's reader that starts over gets its lines again
        view["log"] = [*dict.fromkeys(view["log"])]
    return dict(view)


class Site:
    """A store, with all that programs remember of it."""

    def __init__(self, url: str) -> None:
        self.url, self.store = url, raftstate.connect(url, timeout=60)
        self.read: dict[tuple[str, str], list[Any]] = defaultdict(list)
        self.paid: list[tuple[str, str, str]] = []
        self.jobs: list[str] = []
        self.session_id: str | None = None

    def copied(self, way: str, url: str, between: Path) -> Site:
        """Return a copy."""
        copy(way, self.url, url, between)
        site = Site(url)
        site.read.update({reader: [*updates] for reader, updates in self.read.items()})
        site.paid, site.jobs, site.session_id = [*self.paid], [*self.jobs], self.session_id
        return site

    def follow(self, kind: str, name: str, count: float = math.inf) -> None:
        """Let a reader come back, and take some updates."""
        updates = self.read[kind, name]
        updates += take(_FOLLOWERS[kind](self.store, name, updates[-1].id if updates else None), count)

    def act(self, seed: int, number: int) -> None:
        """Do one random thing. `number` is new each time."""
        draw = random.Random(f"{seed} {number}")
        if draw.random() < 0.25:
            kind = draw.choice([*_FOLLOWERS])
            for name in self.jobs if kind in ("job", "stream") else ["it"]:
                self.follow(kind, name, draw.choice([1, 3, math.inf, math.inf]))
        else:
            draw.choice([*[self._job] * 4, *[self._chat, self._workflow] * 2, self._other])(draw, number)
        self.paid += _paid
        _paid.clear()

    def _job(self, draw: random.Random, number: int) -> None:
        queue = self.store.queue(order)
        if not self.jobs or (len(self.jobs) < 3 and draw.random() < 0.1):
            self.jobs.append(queue.add(draw.sample(_SUPPLIERS, 3), id=f"order {number}", owner="ann").id)
        else:
            job, chance = queue.job(draw.choice(self.jobs)), draw.random()
            child = self.store.queue(supplier).job(draw.choice(job.children()).id)
            if chance < 0.6 and child.status == "waiting":
                child.send(_ANSWER, number)
            elif chance > 0.8 and job.status == "done":
                job.retry(from_step=draw.choice(["approval 0", "approval 1", "pay 1"]))
            elif chance > 0.75 and job.status == "waiting" and job.waiting_for[0].kind == "message":
                job.send(_APPROVAL, number, id=f"sent {number}")
            else:
                return
        JobDriver().run(self.store, order, supplier, skip=0)

    def _chat(self, draw: random.Random, number: int) -> None:
        chat = self.store.conversation("it", owner="ann")
        messages = chat.messages()
        if messages and draw.random() < 0.6:
            chat.edit(draw.choice(messages).id, number)
        else:
            chat.append(number, id=f"m{number}")

    def _workflow(self, draw: random.Random, number: int) -> None:
        workflow, chance = self.store.workflow("it", owner="ann"), draw.random()
        if chance < 0.4:
            name = f"step {draw.randrange(20)}"
            with workflow.claim(ttl=600) as run:
                run.steps()  # or the run would have to come to all earlier payments first
                run.step(name, _pay, "workflow", name)
        elif chance < 0.85:
            workflow.checkpoint(number, events=[{"type": "saved", "data": number}])
        else:
            workflow.prune(1)

    def _other(self, draw: random.Random, number: int) -> None:
        store = self.store
        store.agent("it", states=_STATES, owner="ann").send("go", {"number": number})
        store.memory("ann").add(f"fact {number}")
        with store.file("it", draw.choice("aaw"), owner="ann") as file:
            file.write(f"{number}\n")
        with store.session(self.session_id) as session:
            session[str(number)] = number
        self.session_id = session.id

    def seen(self) -> dict[str, Any]:
        """Return what programs see, without ids and times."""
        store, workflow = self.store, self.store.workflow("it")
        with store.session(self.session_id) as session:
            found: dict[str, Any] = {"session": dict(session)}
        for job in map(store.queue(order).job, self.jobs):
            found[job.id] = {
                "result": job.result(0) if job.status == "done" else job.status,
                "children": [each.name for each in job.children()],
                "log": [each.message for each in job.logs()],
                "calls": [
                    (each.kind, each.name, each.status)
                    for each in job.timeline(limit=1_000)
                    if each.kind != "try"
                ],
                "stream": [(each.kind, each.source) for each in take(job.events())],
            }
        return found | {
            "paid": [(thing, step) for thing, step, _ in self.paid],
            "chat": [(each.content, len(each.edits)) for each in store.conversation("it").messages()],
            "steps": [each.name for each in workflow.steps()],
            "states": [workflow.restore(each.id).state for each in workflow.list()],
            "events": [each.data for each in workflow.events.list()],
            "agent": [each.data for each in store.agent("it").history()],
            "memories": [each.text for each in store.memory("ann").recent(limit=1_000)],
            "file": b"".join(each.data for each in take(store.follow_file("it"))),
        }

    def check_readers(self) -> None:
        """Require that each reader comes to show all that a new one shows."""
        for kind, name in [*self.read]:
            self.follow(kind, name)
            view, wanted = _view(self.read[kind, name]), _view(take(_FOLLOWERS[kind](self.store, name, None)))
            assert {key: view.get(key) for key in wanted} == wanted, (kind, name, view, wanted)


def play(seed: int, folder: Path) -> Counter[str]:
    """Play one seed, and return how often each way was taken. Raises AssertionError."""
    draw, ways = random.Random(seed), Counter[str]()
    sites, old_things = [Site(f"sqlite:///{folder}/0.db")], {"workflow"}
    try:
        for _ in range(draw.choice([0, 300])):  # then the copy's revisions are far lower
            sites[0].store.put("visits", b"")
        for round in range(_ROUNDS):
            if round:
                way = draw.choice(WAYS) if round > 1 else WAYS[seed % len(WAYS)]
                ways[way] += 1
                url = draw.choice([f"sqlite:///{folder}/{round}.db", f"embedded:{folder}/{round}"])
                old_things |= {*sites[0].jobs} if round == 1 else set()
                sites.append(sites[-1].copied(way, url, folder / f"between {round}"))
            for number in range(round * _ACTIONS, (round + 1) * _ACTIONS):
                for site in dict.fromkeys([sites[0], sites[-1]]):
                    site.act(seed, number)
        stayed, moved = sites[0], sites[-1]
        expected, got = stayed.seen(), moved.seen()
        assert got == expected, [(key, got[key], each) for key, each in expected.items() if got[key] != each]
        # The keys of a job depend on when it was added, so only jobs from before the first copy share them.
        keys = [[each for each in site.paid if each[0] in old_things] for site in (stayed, moved)]
        assert keys[0] == keys[1]
        stayed.check_readers()
        moved.check_readers()
        for (kind, name), updates in stayed.read.items():  # without a copy, nobody starts over
            lines = [each.data for each in updates if each.kind == "log"]
            assert len(lines) == len({*lines}), (kind, name)
            assert kind == "file" or "deleted" not in [each.kind for each in updates], (kind, name)
    finally:
        for site in sites:
            site.store.close()
    return ways


def main() -> int:
    """Play seeds, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seeds", type=int, default=10)
    parser.add_argument("--seed-base", type=int, default=0)
    parser.add_argument("--minutes", type=float, default=math.inf)
    options = parser.parse_args()
    end, ways, passed, failed = time.monotonic() + options.minutes * 60, Counter[str](), 0, 0
    for seed in range(options.seed_base, options.seed_base + options.seeds):
        if time.monotonic() > end:
            break
        with tempfile.TemporaryDirectory() as folder:
            try:
                ways += play(seed, Path(folder))
                passed += 1
            except AssertionError as error:
                print(f"seed {seed} failed: {error}")
                failed += 1
    print(f"{passed} seeds passed, {failed} failed; copies in those that passed: {dict(ways)}")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
