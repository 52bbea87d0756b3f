"""An export and an import give the same things back."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.admin.export import transfer
from raftstate.admin.export.agents import AgentLine, TransitionLine
from raftstate.admin.export.files import FileLine
from raftstate.admin.export.jobs import JobLine, QueueLine
from raftstate.admin.export.memories import MemoryLine
from raftstate.admin.export.sessions import SessionLine
from raftstate.admin.export.workflows import RunLine
from raftstate.cli.models.export import KINDS, MODELS
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from raftstate.models.agent.rows import AgentRecord, Noted
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.files.files import FileRecord
from raftstate.models.memory.rows import MemoryRecord
from raftstate.models.queue.stored.limits import QueueLimits
from raftstate.models.queue.stored.record import JobRecord
from raftstate.models.web_session.rows import SessionRecord
from raftstate.models.workflow.runs import RunRecord
from tests.admin.export.conftest import Place
from tests.admin.export.objects import ODD, fill, seen
from tests.models.engines import Engines
from tests.support import threads
from tests.support.commands import Run
from tests.support.etcd_server import needs_etcd
from tests.support.postgres_server import needs_postgres


def in_order(lines: list[dict[str, Any]]) -> list[str]:
    """Return lines in one order. Encrypted stores keep owners in another."""
    return sorted(json.dumps(each, sort_keys=True) for each in lines)


@pytest.mark.gate
def test_every_model_comes_back_from_a_file_that_windows_has_saved(source: Place, target: Place) -> None:
    session = fill(source.store, "ann")
    threads.store(source.url, "t")
    with source.store.workflow("deleted").claim() as run:
        run.delete()
    source.store.put(b"\xffkey", b"\xfe")
    source.store.queue("ann", limit=3).pause()
    source.take([{"type": "store item", "namespace": ["ann"], "name": "k", "value": {}, "keep": 3_600}])
    source.take(Path(__file__).with_name("chats-1.jsonl").read_bytes())
    done = source.run("export", "-", "--chats")
    assert "Left out" not in done.err
    text = done.out.decode()
    assert "Grüße" in text

    counts = target.take(b"\xef\xbb\xbf" + text.replace("\n", "\r\n").encode() + b"\r\n")
    things = {"conversation": 2, "file": 3, "job": 7} | {kind.kind(): 2 for kind in MODELS["chats"]}
    assert counts == {kind.kind(): {"imported": things.get(kind.kind(), 1)} for kind in KINDS}
    assert in_order(target.export("--chats")) == in_order(source.export("--chats"))
    assert seen(target.store, "ann", session) == seen(source.store, "ann", session)

    again = target.take(text.replace("\n", "\r\n").encode("utf-16"))
    assert again == {kind: {"present": each["imported"]} for kind, each in counts.items()}


@pytest.fixture
def engines(tmp_path: Path) -> Iterator[Engines]:
    with ExitStack() as running:
        yield Engines(tmp_path, running)


@pytest.mark.parametrize(
    ("kind", "size", "keys"),
    [
        pytest.param("embedded", 3, (False, True), marks=pytest.mark.gate),
        pytest.param("embedded", 3, (True, True), marks=pytest.mark.slow),
        pytest.param(
            "postgres", 3, (False, True), marks=[pytest.mark.slow, pytest.mark.processes, needs_postgres]
        ),
        pytest.param("sqlite", 3, (False, True), marks=[pytest.mark.sqlite, pytest.mark.gate]),
        pytest.param("process", 3, (True, False), marks=[pytest.mark.slow, pytest.mark.processes]),
        pytest.param(
            "etcd", 130, (False, False), marks=[pytest.mark.slow, pytest.mark.processes, needs_etcd]
        ),
    ],
)
def test_a_person_moves_between_engines_with_and_without_keys_and_can_be_forgotten_there(
    kind: str,
    size: int,
    keys: tuple[bool, bool],
    engines: Engines,
    request: pytest.FixtureRequest,
    tmp_path: Path,
    run: Run,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def opened(url: str, has_keys: bool) -> Place:
        monkeypatch.setenv(KEYS_VARIABLE, new_master_key("test") if has_keys else "")
        return Place(url, stores.enter_context(raftstate.connect(url, timeout=60)), run, tmp_path)

    with ExitStack() as stores:
        source = opened(f"embedded:{tmp_path / 'source'}", keys[0])
        session, _ = fill(source.store, "ann", size), fill(source.store, "bob")
        if keys[0]:
            source.store.put("hers", b"1", owner="ann")
        lines = source.export("--owner", "ann")
        assert "bob" not in json.dumps(lines)
        assert keys[0] == ({"type": "key", "name": "hers", "owner": "ann", "value": "1"} in lines)
        lines = [each for each in lines if keys[1] or each["type"] != "key"]

        url = request.getfixturevalue("postgres").new_url() if kind == "postgres" else engines.url(kind)
        target = opened(url, keys[1])
        target.take(lines)
        assert {*target.take(lines, "--replace")["workflow"]} == {"replaced"}
        assert in_order(target.export("--owner", "ann")) == in_order(lines)
        assert seen(target.store, "ann", session) == seen(source.store, "ann", session)
        target.store.forget("ann", plain=not keys[1], copies_expire=True)
        assert target.export() == []


@pytest.mark.slow
def test_imported_things_go_on(source: Place, target: Place) -> None:
    fill(source.store, "ann")
    target.take(source.export())
    store, order = target.store, []
    assert not store.conversation("ann").append("again", id="m1").new
    assert not store.memory("ann").add("Fact 1.").new
    assert store.agent("ann").back().target == "idle"
    fork = store.workflow("ann").fork("fork", tag="t1")
    assert ([each.name for each in fork.steps()], len(fork.events.list())) == (["step 0", "step 1"], 2)
    with store.workflow("ann").claim() as run:
        assert run.step("step 2", lambda: "again") == ODD
        run.checkpoint("next")
    assert store.workflow("ann").verify() == []

    queue = store.queue("ann")
    queue.job("later").cancel()
    queue.job("dead").retry()
    queue.work(lambda job: order.append((job.id, job.log("new"), job.step("one", int))), until_empty=True)
    assert [each for each in order if each[0] != "dead"] == [(id, None, 0) for id in "cab"]
    assert ("dead", None, "bad") in order
    assert [each.message for each in queue.job("dead").logs()] == ["line 0", "line 1", "line 2", "new"]


@pytest.mark.parametrize(("id", "is_stopped"), [("0123456789abcdef", False), ("order 7", True)])
def test_an_imported_job_with_a_payment_keeps_its_chosen_id(
    source: Place, target: Place, id: str, is_stopped: bool
) -> None:
    def order(job: Any) -> None:
        job.step("charge", raftstate.idempotency_key)
        job.receive("packed")

    source.store.queue("orders").add(id=id)
    source.store.queue("orders").work(order, until_empty=True)
    target.take(source.export())
    job = target.store.queue("orders").job(id)
    if is_stopped:
        job.cancel(tidy=False)
    else:
        job.send("packed")
        target.store.queue("orders").work(order, until_empty=True)
    job.refresh()
    record = job._async._record
    assert round((record.until_ms - record.ended_ms) / 86_400_000) == 30


def refund(job: Any) -> object:
    charged = job.step("charge", lambda: job.data["calls"])
    child = job.start("check", "checks", 6)
    answer = job.receive("approval", question={"refund": charged})
    return [charged, answer, job.receive("note"), *job.join("checked", [child])]


@pytest.mark.gate
@pytest.mark.parametrize("is_child_first", [False, pytest.param(True, marks=pytest.mark.gate)])
def test_a_job_that_waits_goes_on_with_its_steps_messages_and_children(
    source: Place, target: Place, is_child_first: bool
) -> None:
    job = source.store.queue("refunds").add({"calls": 1}, id="r", owner="ann")
    job.send("note", "early")
    source.store.queue("refunds").work(refund, until_empty=True)
    [line] = [each for each in source.export("--job", "r") if each["type"] == "job"]
    assert line["waits"][0]["question"] == {"refund": 1}

    refunds, checks = target.store.queue("refunds"), target.store.queue("checks")
    edited = json.dumps(source.export("--model", "jobs", "--name", "refunds")).replace(
        '"calls": 1', '"calls": 2'
    )
    target.take(source.export("--model", "jobs", "--name", "checks"))
    if is_child_first:
        checks.work(lambda child: child.data * 7, until_empty=True)
    target.take(json.loads(edited))
    assert refunds.job("r").waiting_for[0].question == {"refund": 1}
    refunds.job("r").send("approval", "yes")
    for queue, function in ((refunds, refund), (checks, lambda child: child.data * 7), (refunds, refund)):
        queue.work(function, until_empty=True)
    assert refunds.job("r").result(timeout=0) == [1, "yes", "early", 42]


@pytest.mark.gate
def test_a_running_job_comes_back_as_waiting_and_loses_no_retry(source: Place, target: Place) -> None:
    source.store.queue("q").add(1, id="j")
    begun, exported = threading.Event(), threading.Event()
    with source.store.queue("q").worker(lambda _: (begun.set(), exported.wait(60))):
        assert begun.wait(60)
        lines = source.export()
        exported.set()
    assert lines[0]["status"] == "running"
    target.take(lines)
    queue = target.store.queue("q", retries=1, wait=0)
    queue.work(lambda _: 1 / 0, until_empty=True)
    assert [each.outcome for each in queue.job("j").attempts()] == ["lost", "failed", "failed"]


@pytest.mark.parametrize(
    ("record", "line", "others"),
    [
        (
            JobRecord,
            JobLine,
            "worker turn is_shared owner_hash owner_key_id slot key_slot is_listed_by_key has_mailbox"
            " is_restricted is_guarded is_keyless is_idle has_lookalike_id keeps_id"
            " resumes_after timed_wait keep_s data_notes result_notes warning round_warned_ms",
        ),
        (AgentRecord, AgentLine, "id table schema"),
        (Noted, TransitionLine, "spent_ms"),
        (SessionRecord, SessionLine, "id emptied_hash"),  # the hash serves only requests under way
        (FileRecord, FileLine, "id content size count tail_count tail_bytes"),
        (MemoryRecord, MemoryLine, "version version_us is_separate"),
        (QueueLimits, QueueLine, ""),
        (RunRecord, RunLine, "workflow"),
    ],
)
def test_a_new_field_of_a_record_is_not_lost(record: Any, line: Any, others: str) -> None:
    """`others`: the fields that have another name in the line, or that an import or a claim derives."""
    fields = {*record.__struct_fields__} - {"revision", "until_ms", "keep_ms"}
    exported = {*line.__struct_encode_fields__}
    missing = {
        name
        for name in fields
        if not {name, re.sub("(^at)?_[mu]s$", lambda found: found[1] or "_at", name)} & exported
    }
    assert missing == {*others.split()}


@pytest.mark.slow
def test_ended_jobs_are_archived_and_come_back_after_their_keep_only_if_asked(
    source: Place, target: Place
) -> None:
    fill(source.store, "ann")
    archive = source.export("--ended", "--since", "1h")
    assert {each["id"] for each in archive if each["type"] == "job"} == {"done", "dead"}
    assert source.export("--ended", "--since", "2999-01-01") == []
    archive += source.export("--model", "sessions")
    for line in archive:
        line |= {"expires_at": "2020-01-01T00:00:00Z"} if "expires_at" in line else {}
    assert target.take(archive) == {"job": {"expired": 2}, "session": {"expired": 1}}
    assert target.take(archive, "--renew") == {"job": {"imported": 2}, "session": {"expired": 1}}
    assert target.store.queue("ann").job("done").result() == ODD


class CutOffError(BaseException):
    """The process of an import has died."""


def cut_off(store: Any, commits: int) -> MiddlewareStore:
    async def commit(change: Any, otherwise: Any, timeout: float | None) -> Any:
        nonlocal commits
        if (commits := commits - 1) < 0:
            raise CutOffError
        return await send(store, change, timeout, otherwise)

    return MiddlewareStore(store, commit)


def things_of(lines: list[dict[str, Any]]) -> list[list[dict[str, Any]]]:
    things: list[list[dict[str, Any]]] = []
    for line in lines:
        things += [] if "of" in line else [[]]
        things[-1].append(line)
    return things


@pytest.mark.parametrize(
    "model", ["conversations", "agents", "workflows", "sessions", "jobs", "threads", "files"]
)
@pytest.mark.slow
def test_an_import_that_was_cut_off_shows_no_half_thing_and_can_be_repeated(
    source: Place, target: Place, tmp_path: Path, model: str
) -> None:
    fill(source.store, "ann", 4 if model == "workflows" else 100)
    threads.store(source.url, "t")
    check_cuts(source.export("--model", model), target, tmp_path, model)


@pytest.mark.slow
def test_a_long_conversation_that_was_cut_off_is_hidden_and_can_be_forgotten(
    target: Place, tmp_path: Path
) -> None:
    messages = [
        {"type": "message", "of": "c", "id": f"{n}", "at": "2026-01-01T00:00:00Z", "content": n}
        for n in range(60)
    ]
    head = {"type": "conversation", "name": "c", "owner": "ann", "updated_at": "2026-01-01T00:00:00Z"}
    check_cuts([head, *messages], target, tmp_path, "conversations")


def check_cuts(lines: list[dict[str, Any]], target: Place, folder: Path, model: str) -> None:
    """Cut the import off after each of its commits, in the same store, until it gets through."""
    file, client, whole = folder / "cut.jsonl", target.store, things_of(lines)
    file.write_text("\n".join(map(json.dumps, lines)))

    def is_complete(commits: int) -> bool:
        work = transfer.Import(cut_off(client._async, commits), file, KINDS, replaces=False, renews=False)
        try:
            client._run(work.write(lambda *_: None))
        except CutOffError:
            return False
        return True

    def exported() -> list[dict[str, Any]]:
        # Half a workflow is removed as an expired one, which leaves the number for the name's next life.
        return [line for line in target.export() if line["type"] != "deleted workflow"]

    assert not is_complete(1)
    if model != "threads":  # they have no owners without keys
        client.forget("ann", plain=True)
        client.upkeep()
        assert [
            row.key for row in client.scan() if b"ann" in row.key + row.value and b"limits" not in row.key
        ] == []
    for commits in range(2, 1_000):
        if is_complete(commits):
            break
        assert [each[0] for each in things_of(exported()) if each not in whole] == []
    assert commits > 2 or model in ("agents", "sessions")
    assert in_order(exported()) == in_order(lines)


@pytest.mark.gate
def test_an_export_shows_one_moment(source: Place) -> None:
    store = source.store
    for name in "ab":
        store.conversation(name).append("before")

    async def export_while_writing() -> list[Any]:
        lines = []
        async for line in transfer.export(store._async, KINDS, transfer.Wanted()):
            lines.append(line.kind())
            if lines == ["export", "conversation"]:
                await store._async.conversation("b").append("after")
                await store._async.queue("q").add("after")
        return lines

    assert store._run(export_while_writing()) == ["export", *["conversation", "message"] * 2, "end"]
