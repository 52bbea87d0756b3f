"""Each action of an operator leaves the same store, whether the library, the command or the web UI does it.

Each way has its own node, and a user with no more rights than the manual names. The stores are compared as a
program sees them: through its own classes, and after its workers have run.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import pydantic
import pytest

import raftstate
from raftstate import Client
from raftstate.supervisor import LocalCluster
from raftstate.ui.formats import link
from raftstate.ui.routes import STEPS
from tests.support.commands import Run
from tests.ui.serving import TIMEOUT_S, Server, close, serving, whole

pytestmark = [pytest.mark.processes, pytest.mark.gate]

WAYS = "library", "command", "web UI"
ODD = "-a 'b' \\ \"ü\" $x/../&c=%41"
"""An id that a shell, an option's parser and a URL would each misread."""
RIGHTS = [
    r"rw \x07queue\x00\x07ops",
    r"rw \x07workflow",
    r"rw \x07agent\x00",
    r"rw \x07conversation",
    r"rw \x07log\x00",
    r"rw \x07web session\x00",
    r"rw \x07ui note\x00",
]


@dataclass
class Pay:
    cents: int


@dataclass
class Refund:
    cents: int


class Order(pydantic.BaseModel):
    """Its plain form tells neither the class of `next` nor which fields were set."""

    next: Pay | Refund
    note: str | None = None


def order(cents: int = 5) -> Order:
    return Order(next=Refund(cents))


def shown(value: Order) -> str:
    return f"{value.next} {sorted(value.model_fields_set)}"


class Desk:
    """A queue of typed jobs on one store. `seen` lists what its worker's function has got, in order."""

    def __init__(self, store: Client, name: str) -> None:
        self.store, self.name, self.fails, self.seen = store, name, False, []

        def handle(job: raftstate.JobContext, data: Order) -> Order:
            first = job.step("first", lambda: self.seen.append(f"{data.next} begins"))
            if self.fails:
                raise RuntimeError("the bank is closed")
            if data.note == "asks":
                first = job.receive(raftstate.Topic("ok", bool), question="Pay?")
            if data.note == "waits":
                first = job.receive(raftstate.Topic("sum", Pay), question="How much?")
            self.seen.append(f"{shown(data)} {first}")
            return data

        self.definition = raftstate.job(name=name, retries=0)(handle)
        self.queue = store.queue(self.definition)

    def work(self) -> None:
        self.store.work(self.definition, threads=1, until_empty=True)

    def add_dead(self, *ids: str, **options: Any) -> None:
        for cents, id in enumerate(ids):
            self.queue.add(order(cents), id=id, labels={"plan": "a b"}, **options)
        self.fails = True
        self.work()
        self.fails = False

    def add_parked(self, note: str) -> None:
        self.queue.add(Order(next=Refund(5), note=note), id=ODD)
        self.work()

    def contents(self) -> object:
        jobs = []
        for job in self.queue.jobs():
            record, id = job._async._record, re.sub(r"@.*", "@TIME", job.id)
            stored = job._async._data, record.noted_result, record.has_mailbox
            jobs.append((id, job.status, job.tries, job.labels(), job.priority, job.group, job.key, stored))
        return sorted(jobs, key=repr), self.queue.limits()

    def outcome(self) -> object:
        before = self.contents()
        if not self.queue.limits().paused:
            self.work()
        return before, self.contents(), self.seen


def add_checkpoints(desk: Desk) -> None:
    """The good state is older than a migration, which no operator's tool knows."""
    desk.store.workflow(desk.name + ODD, migrations=[dict]).checkpoint(order(), {"by": "ann"}, tag=ODD)
    desk.store.workflow(desk.name + ODD, migrations=[dict, migrated]).checkpoint(Order(next=Pay(9)))


def migrated(state: Any) -> Any:
    return state | {"note": f"{state['note']}, migrated"}


def workflows(desk: Desk) -> object:
    found = []
    for name in (desk.name + ODD, f"{desk.name} fork"):
        workflow = desk.store.workflow(name, migrations=[dict, migrated])
        for each in workflow.list():
            restored = workflow.restore(each.id, type=Order).state
            state = f"{shown(restored)} {restored.note}"
            links = each.parent and each.parent.partition("-")[0], each.origin and each.origin[0]
            found.append((name, state, each.checksum, each.metadata, each.tag, links, workflow.runs()))
    return found


def agent(desk: Desk) -> Any:
    return desk.store.agent(ODD, states={"idle": {"go on": "busy"}, "busy": {"stop": "idle"}})


def handle_of(desk: Desk) -> str:
    [session] = desk.store.sessions(owner=ODD)
    return session.handle


def log_in(desk: Desk) -> None:
    for owner in (ODD, "other"):
        with desk.store.session(None) as session:
            session.log_in(owner)


def chat(desk: Desk) -> Any:
    return desk.store.conversation(ODD)


class Case(NamedTuple):
    """`step`: the action in the web UI. `command`: None if there is none. `shows`: a part of the outcome."""

    step: str
    prepare: Callable[[Desk], object]
    library: Callable[[Desk], object]
    command: Callable[[Desk], list[str]] | None
    arguments: Callable[[Desk], dict[str, Any]]
    shows: str
    outcome: Callable[[Desk], object] = Desk.outcome
    user: str = "operator"


def on_job(**more: Any) -> Callable[[Desk], dict[str, Any]]:
    return lambda desk: {"queue": desk.name, "id": ODD, **more}


def on_checkpoint(desk: Desk) -> dict[str, Any]:
    return {"name": desk.name + ODD, "checkpoint": ODD}


def add_schedule(desk: Desk, **options: Any) -> None:
    desk.queue.add(order(), id=ODD, cron="0 3 1 1 *", priority=3, key="k", **options)


DONE = "Refund(cents=5) ['next'] None"
IN_ORDER = ", ".join(f"\"Refund(cents={cents}) ['next'] None\"" for cents in range(3))
CASES = {
    "run a schedule": Case(
        "job/run",
        add_schedule,
        lambda desk: desk.queue.job(ODD).run_now(),
        lambda desk: ["queue", "run-now", "--", desk.name, ODD],
        on_job(),
        DONE,
    ),
    "run a schedule that must not overlap": Case(
        "job/run",
        lambda desk: add_schedule(desk, overlap="queue", labels={"plan": "a b"}),
        lambda desk: desk.queue.job(ODD).run_now(),
        lambda desk: ["queue", "run-now", "--", desk.name, ODD],
        on_job(),
        DONE,
    ),
    "wake": Case(
        "job/run",
        lambda desk: desk.queue.add(order(), id=ODD, delay=3_600),
        lambda desk: desk.queue.job(ODD).wake(),
        lambda desk: ["queue", "wake", "--", desk.name, ODD],
        on_job(),
        DONE,
    ),
    "cancel": Case(
        "job/cancel",
        lambda desk: desk.add_parked("asks"),
        lambda desk: desk.queue.job(ODD).cancel(),
        lambda desk: ["queue", "cancel", "--", desk.name, ODD],
        on_job(),
        "'cancelled'",
    ),
    "retry": Case(
        "job/retry",
        lambda desk: desk.add_dead(ODD),
        lambda desk: desk.queue.job(ODD).retry(),
        lambda desk: ["queue", "retry", "--", desk.name, ODD],
        on_job(),
        "['Refund(cents=0) begins', \"Refund(cents=0) ['next'] None\"]",
    ),
    "retry from a step": Case(
        "job/retry",
        lambda desk: desk.add_dead(ODD),
        lambda desk: desk.queue.job(ODD).retry(from_step="first"),
        lambda desk: ["queue", "retry", "--from-step", "first", "--yes", "--", desk.name, ODD],
        on_job(from_step="first"),
        "['Refund(cents=0) begins', 'Refund(cents=0) begins', ",
    ),
    "retry a group by its label": Case(
        "queue/retry",
        lambda desk: desk.add_dead("z", ODD, "a", group="g"),
        lambda desk: desk.queue.retry_all(labels={"plan": "a b"}),
        lambda desk: ["queue", "retry", desk.name, "--dead", "--label", "plan=a b"],
        lambda desk: {"queue": desk.name, "labels": 'plan="a b"'},
        IN_ORDER,
    ),
    "retry a group by its error": Case(
        "queue/retry/like",
        lambda desk: desk.add_dead("z", ODD, "a", group="g"),
        lambda desk: desk.queue.retry_all(error="RuntimeError"),
        lambda desk: ["queue", "retry", desk.name, "--error", "RuntimeError"],
        lambda desk: {"queue": desk.name, "like": ODD},
        IN_ORDER,
    ),
    "answer": Case(
        "job/answer",
        lambda desk: desk.add_parked("asks"),
        lambda desk: desk.queue.job(ODD).send(raftstate.Topic("ok", bool), False),
        lambda desk: ["queue", "send", "--", desk.name, ODD, "ok", "false"],
        on_job(wait="ok", yes=False),
        "['next', 'note'] False",
    ),
    "reply": Case(
        "job/reply",
        lambda desk: desk.add_parked("waits"),
        lambda desk: desk.queue.job(ODD).send(raftstate.Topic("sum", Pay), Pay(7)),
        lambda desk: ["queue", "send", "--", desk.name, ODD, "sum", '{"cents": 7}'],
        on_job(wait="sum", data={"cents": 7}),
        "['next', 'note'] Pay(cents=7)",
    ),
    "pause": Case(
        "queue/pause",
        lambda desk: (desk.queue.set_limits(limit=2), desk.queue.add(order(), id=ODD)),
        lambda desk: desk.queue.pause(),
        lambda desk: ["queue", "pause", desk.name],
        lambda desk: {"queue": desk.name},
        "paused=True",
    ),
    "resume": Case(
        "queue/resume",
        lambda desk: (desk.queue.add(order(), id=ODD), desk.queue.pause()),
        lambda desk: desk.queue.resume(),
        lambda desk: ["queue", "resume", desk.name],
        lambda desk: {"queue": desk.name},
        DONE,
    ),
    "roll back": Case(
        "workflow/restore",
        add_checkpoints,
        lambda desk: desk.store.workflow(desk.name + ODD).roll_back(tag=ODD),
        lambda desk: ["workflow", "restore", f"--tag={ODD}", "--save", desk.name + ODD],
        on_checkpoint,
        "{'by': 'ann'}, None, ('1', None)",
        workflows,
    ),
    "fork": Case(
        "workflow/fork",
        add_checkpoints,
        lambda desk: desk.store.workflow(desk.name + ODD).fork(f"{desk.name} fork", tag=ODD),
        lambda desk: ["workflow", "fork", f"--tag={ODD}", desk.name + ODD, f"{desk.name} fork"],
        lambda desk: on_checkpoint(desk) | {"new_name": f"{desk.name} fork"},
        "fork', \"Refund(cents=5) ",
        workflows,
    ),
    "send an event": Case(
        "agent/send",
        lambda desk: [agent(desk).send(event) for event in ("go on", "stop")],
        lambda desk: desk.store.agent(ODD).send("go on", {"n": 1.0}, by="operator", why="asked"),
        lambda _: ["agent", "send", '--data={"n": 1.0}', "--by=operator", "--why=asked", "--", ODD, "go on"],
        lambda _: {"name": ODD, "event": "go on", "data": {"n": 1.0}, "why": "asked"},
        "('busy', {'n': 1.0}, 'operator', 'asked')",
        lambda desk: [(each.target, each.sent, each.by, each.why) for each in agent(desk).history()],
    ),
    "answer in a chat": Case(
        "conversation/answer",
        lambda desk: chat(desk).append({"role": "user", "content": "Hello?"}, id=ODD, pending=True),
        lambda desk: chat(desk).append({"role": "assistant", "content": "Hi"}, answers=ODD, by="operator"),
        None,
        lambda _: {"name": ODD, "question": ODD, "text": "Hi"},
        "'Hi'}, 'operator')], [])",
        lambda desk: ([(each.content, each.by) for each in chat(desk).latest(9)], chat(desk).pending()),
    ),
    "end a session": Case(
        "session/end",
        log_in,
        lambda desk: [session.end() for session in desk.store.sessions(owner=ODD)],
        lambda desk: ["session", "end", handle_of(desk)],
        lambda desk: {"handle": handle_of(desk)},
        "[0, 1]",
        lambda desk: [len([*desk.store.sessions(owner=owner)]) for owner in (ODD, "other")],
    ),
    "forget": Case(
        "person/forget",
        lambda desk: [desk.queue.add(order(), id=owner, owner=owner) for owner in (f"{ODD}2", "kept")],
        lambda desk: desk.store.forget(f"{ODD}2", plain=True),
        lambda _: ["keys", "forget", "--plain", "--", f"{ODD}2"],
        lambda _: {"owner": f"{ODD}2", "confirm": f"{ODD}2"},
        "(([('kept', ",
        user="alice",
    ),
}


class Place(NamedTuple):
    """The node of one way."""

    url: str
    tokens: dict[str, str]
    server: Server | None


@pytest.fixture(scope="module")
def places(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Place]]:
    with ExitStack() as stack:
        found = {}
        for way in WAYS:
            cluster = stack.enter_context(LocalCluster(tmp_path_factory.mktemp("way"), nodes=1, port=0))
            cluster.wait_for_leader()
            tokens = close(cluster, operator=RIGHTS, stranger=[r"rw \x07queue\x00\x07mail\x00", RIGHTS[-1]])
            ui = serving(cluster.url, "--login", "--timeout", TIMEOUT_S)
            found[way] = Place(cluster.url, tokens, stack.enter_context(ui) if way == "web UI" else None)
        yield found


def test_each_action_of_the_web_ui_is_compared() -> None:
    assert {case.step for case in CASES.values()} == set(STEPS)


@pytest.mark.parametrize("name", CASES)
def test_an_action_leaves_the_same_store_each_way(
    name: str, places: dict[str, Place], run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    case, queue = CASES[name], f"ops {name}"

    def is_done(way: str, desk: Desk, user: str) -> bool:
        url, tokens, server = places[way]
        if server is not None:
            visitor = server.having(Authorization=f"Bearer {tokens[user]}")
            answer = visitor.post(case.step, **case.arguments(desk))
            assert answer.status in (200, 403), answer.text
            return answer.status == 200
        if way == "command":
            with monkeypatch.context() as patch:
                patch.setenv("RAFTSTATE_URL", url)
                patch.setenv("RAFTSTATE_TOKEN", tokens[user])
                code, _, said = run(*case.command(desk))
            assert code == 0 or f"user {user}" in said, said
            return code == 0
        with raftstate.connect(url, token=tokens[user], timeout=TIMEOUT_S) as store:
            with suppress(raftstate.PermissionDeniedError):
                case.library(Desk(store, queue))
                return True
            return False

    def noted(user: str) -> list[object]:
        _, tokens, server = places["web UI"]
        notes = server.having(Authorization=f"Bearer {tokens[user]}").get("notes")["items"]
        return [note for note in notes if note["outcome"] == "done"]

    outcomes, notes_before = {}, len(noted(case.user))
    for way in WAYS if case.command else set(WAYS) - {"command"}:
        with raftstate.connect(
            places[way].url, token=places[way].tokens["alice"], timeout=TIMEOUT_S
        ) as store:
            desk = Desk(store, queue)
            case.prepare(desk)
            assert [is_done(way, desk, user) for user in ("stranger", case.user)] == [False, True], way
            outcomes[way] = case.outcome(desk)
    assert outcomes == dict.fromkeys(outcomes, outcomes["library"])
    assert case.shows in repr(outcomes["library"])
    assert (len(noted(case.user)), noted("stranger")) == (notes_before + 1, [])


def test_the_command_warns_when_it_rolls_back_under_a_worker(run: Run, url: str, store: Client) -> None:
    with store.workflow("w").claim() as claimed:
        claimed.checkpoint(1, tag="good")
        claimed.checkpoint(2)
        code, out, said = run("workflow", "restore", "w", "--tag", "good", "--save", "--url", url)
    assert (code, out, store.workflow("w").restore().state) == (0, b"1\n", 1)
    assert "runs this workflow, and may write over the restored state" in said


def test_only_an_active_schedule_can_run_now(store: Client) -> None:
    queue = store.queue("q")
    large = queue.add("x" * 100_000, id="large", cron="@yearly")
    due_at = large.due_at
    assert (queue.job(large.run_now()).data, queue.job("large").due_at) == (large.data, due_at)
    large.cancel()
    for job in (large, queue.add(id="plain")):
        with pytest.raises(raftstate.FailedPreconditionError, match="only an active schedule"):
            job.run_now()


def test_a_schedule_runs_twice_while_a_test_has_stopped_the_clock(url: str) -> None:
    time_machine = pytest.importorskip("time_machine")

    async def run_twice() -> set[str]:
        async with raftstate.connect_async(url, timeout=TIMEOUT_S) as store, asyncio.timeout(10):
            schedule = await store.queue("q").add(id="s", cron="@yearly")
            with time_machine.travel(time.time(), tick=False):
                return {await schedule.run_now(), await schedule.run_now()}

    assert len(asyncio.run(run_twice())) == 2


def test_a_filter_sends_back_a_choice_that_its_list_lacks(url: str) -> None:
    state = "on  \u200fhold"
    with (
        serving(url, "--timeout", TIMEOUT_S) as server,
        server.opened(link("agents", state=state)) as page,
    ):
        assert f'<option value="{state}" selected>on  \\u200fhold<' in page.read().decode()


def test_lists_and_the_search_reach_every_queue(url: str) -> None:
    async def fill() -> None:
        async with raftstate.connect_async(url, timeout=TIMEOUT_S) as filler:
            await asyncio.gather(*(filler.queue(f"{n:03}").add(labels={"n": str(n)}) for n in range(501)))

    asyncio.run(fill())
    with serving(url, "--timeout", TIMEOUT_S) as server:
        assert whole(server, "jobs", "queue", labels="n=500") == ["500"]
        assert [each["queue"] for each in server.get("search", text="n=500")["items"]] == ["500"]
