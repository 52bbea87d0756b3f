"""Files that people have edited: what an edit does, and what a mistake says."""

from __future__ import annotations

import json
import stat
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.admin.export.staging import apply
from raftstate.admin.export.values import from_json, to_json
from raftstate.cli.models.export import KINDS, MODELS
from raftstate.errors import DeadlineError
from raftstate.models.base import records
from raftstate.models.base.tuples import pack
from raftstate.models.codec import codec
from tests.admin.export.conftest import Place
from tests.admin.export.objects import ODD, embed
from tests.system.docs.pages import blocks

CHAT = b'{"type": "conversation", "name": "c"}\n{"type": "message", "of": "c", "content": "hi"}\n'


def test_plain_data_comes_back_from_json_unchanged() -> None:
    value = [ODD, {"$dict": []}, float("nan"), -0.0, {}]
    assert codec.encode(from_json(json.loads(json.dumps(to_json(value), allow_nan=False)))) == codec.encode(
        value
    )


@pytest.mark.gate
def test_files_of_the_first_format_and_of_the_manual_can_be_read(source: Place) -> None:
    sample = Path(__file__).with_name("format-1.jsonl").read_bytes()
    kinds = {kind.kind() for kind in KINDS if kind not in MODELS["chats"]}  # these have their own sample
    assert {*source.take(sample, "--check")} == kinds - {"store item", "deleted workflow"}
    [shown] = [each.text for each in blocks("json") if each.page == "docs/operations/export.md"]
    assert source.take(shown.encode()) == {
        kind: {"imported": 1} for kind in ("conversation", "memories", "job")
    }


@pytest.mark.gate
def test_workflows_keep_their_keys_marks_and_errors(source: Place, target: Place, monkeypatch) -> None:
    def order(store: raftstate.Client, name: str, ship=lambda: 1 / 0, **options) -> list[str]:
        keys = []
        with suppress(ConnectionError), store.workflow(name, **options).claim() as run:
            with pytest.raises(ZeroDivisionError):
                run.step("ship", ship)
            run.step("mail", str)
            run.step("refund", lambda: keys.append(raftstate.idempotency_key()) or _lose_answer())
        return keys

    names = "second", "deleted", "expired"
    first = {name: order(source.store, name, keep=60 if name == "expired" else None) for name in names}
    for name in names[:2]:
        source.store.workflow(name).delete()
    second = order(source.store, "second")
    clock = records.earlier_ms
    monkeypatch.setattr(records, "earlier_ms", lambda store: clock(store) + 100_000)
    target.take(source.export())
    refused = pytest.raises(raftstate.FailedPreconditionError, match="payment 'refund' of")
    with refused, target.store.workflow("second").claim() as run:
        run.step("renamed", raftstate.idempotency_key)
    assert order(target.store, "second", ship=str) == second
    assert all(order(target.store, name) != first[name] for name in names)


def _lose_answer() -> None:
    raise ConnectionError


@pytest.mark.gate
def test_a_state_is_edited_while_a_program_has_the_old_one_in_memory(source: Place) -> None:
    workflow, filler = source.store.workflow("w"), [*range(500)]
    workflow.checkpoint({"sum": 84, "filler": filler})
    lines = source.export("--model", "workflows", "--name", "w")
    lines[1]["state"] = {"sum": 48}
    assert source.take(lines) == {"workflow": {"present": 1}}
    assert source.take(lines, "--replace") == {"workflow": {"replaced": 1}}
    assert source.store.workflow("w").restore().state == {"sum": 48}
    workflow.checkpoint({"sum": 85, "filler": filler})
    assert source.store.workflow("w").verify() == []
    with source.store.workflow("w").claim():
        assert "runs it; stop that first" in source.attempt(lines, "--replace").err


@pytest.mark.gate
def test_a_dead_job_gets_other_data_and_a_waiting_one_keeps_its_turn(source: Place) -> None:
    queue, done = source.store.queue("q", retries=0), []
    queue.add(0, id="dead")
    queue.work(lambda job: 1 / job.data, until_empty=True)
    for id in "ba":
        queue.add(1, id=id, group="g")
    [dead], [first] = source.export("--job", "dead"), source.export("--job", "b")
    source.take([dead | {"data": 4, "status": "waiting", "tries": 0}, first | {"data": 2}], "--replace")
    queue.work(lambda job: done.append((job.id, job.data)), until_empty=True)
    assert done == [("dead", 4), ("b", 2), ("a", 1)]


@pytest.mark.gate
@pytest.mark.parametrize("id", ["a", "b"])
def test_a_job_with_many_rows_keeps_its_turn_even_if_the_import_is_cut_off(
    source: Place, id: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def cut_off(*arguments: Any) -> int:
        await apply(*arguments)
        raise DeadlineError("cut off")

    queue, done = source.store.queue("q"), []
    for each in "abc":
        queue.add(1, id=each, group="g")
    logs = [{"type": "log", "of": id, "at": "2026-05-01T12:00:00Z", "message": "x"}] * 200
    lines = [*source.export("--job", id), *logs]
    with monkeypatch.context() as patch:
        patch.setattr("raftstate.admin.export.jobs.apply", cut_off)
        assert "run it again" in source.attempt(lines, "--replace").err
    assert queue.job(id).due_at is None
    source.take(lines, "--replace")
    assert len(queue.job(id).logs()) == 200
    queue.work(lambda job: done.append(job.id), until_empty=True)
    assert done == ["a", "b", "c"]


@pytest.mark.gate
def test_a_thing_that_is_kept_for_ages_can_be_exported_and_imported_again(source: Place) -> None:
    source.take([{"type": "file", "name": "f", "expires_at": "9998-01-01T00:00:00Z"}])
    assert source.take(source.export(), "--replace") == {"file": {"replaced": 1}}


@pytest.mark.gate
def test_an_export_says_where_it_met_a_damaged_thing(source: Place) -> None:
    job = source.store.queue("q").add("x" * 2_000, id="big")
    source.store.put(job._async._rows.key_in("big", "data"), b"\xc1")
    done = source.run("export", "-")
    assert done.code != 0
    assert "stopped at job 'q' 'big', or at the object after it" in done.err


@pytest.mark.gate
def test_a_damaged_head_of_a_thread_is_named(source: Place) -> None:
    source.store.put(pack(("graph", "t", "head", "")), b"\xff")
    for command in (("export", "-"), ("thread", "show", "t")):
        assert "the head of thread 't' is damaged" in source.run(*command).err


@pytest.mark.gate
def test_an_edited_memory_loses_its_embedding(source: Place) -> None:
    source.store.memory("ann", embed=embed).add("likes tea")
    lines = source.export()
    assert "embedding" in lines[1]
    lines[1]["text"] = "likes coffee"
    source.take([*lines, {"type": "memory", "of": "ann", "text": "by hand"}], "--replace")
    assert {(each["text"], "embedding" in each) for each in source.export()[1:]} == {
        ("likes coffee", False),
        ("by hand", False),
    }


@pytest.mark.gate
def test_separate_facts_and_what_was_learned_survive_an_import(source: Place) -> None:
    memory, chat = source.store.memory("ann"), source.store.conversation("c")
    chat.append("hello")
    memory.learn_from(chat, lambda _: [])
    fork = chat.fork("f")
    chat.delete()
    for project in "ab":
        memory.add("uses tabs", metadata={"project": project}, merge=False)
    source.take(source.export(), "--replace")
    assert not memory.add("uses tabs", metadata={"project": "a"}, merge=False).new
    assert (memory.learn_from(fork, lambda _: ["again"]), memory.count()) == ([], 2)


def test_one_persons_file_replaces_nothing_of_another(source: Place) -> None:
    source.store.conversation("c", owner="bob").append("his")
    done = source.attempt(b'{"type": "key", "name": "k", "value": ""}\n' + CHAT, "--replace")
    assert "line 2: conversation 'c': in the store, it belongs to 'bob'" in done.err
    assert (source.store.get("k"), source.store.conversation("c").messages()[0].content) == (None, "his")


MISTAKES = {
    '\ufeff{"type": "end"}'.encode(): "line 3: this is not JSON: Expecting value, column 1, at '\\ufeff{",
    b'{"type": "message", "of": "c", "content": "x",}': "line 3: this is not JSON",
    '{"type": “message”}'.encode(): "line 3: this is not JSON: Expecting value, column 10, at '“mes",
    '{"type": "message", "of": "c", "content": "Grüße"}'.encode(
        "cp1252"
    ): "line 3: the file has another encoding, or is damaged; save it as UTF-8",
    b'{"type": "message", "of": "c", "contnet": 1}': "`contnet`; did you mean `content`?",
    b'{"type": "message", "of": "c", "content": 1, "content": 2}': "line 3: an object has 'content' twice",
    b'{"type": "message", "of": "c", "content": 1, "at": "2026-05-01T12:00:00"}': "timezone component",
    b'{"type": "message", "of": "c", "content": 1, "at": "0001-01-01T00:00:00+02:00"}': "line 3: 0001-01-01",
    b'{"type": "message", "of": "c", "content": {"$bytes": "%"}}': "line 3: '%' is not a valid $bytes",
    b'{"type": "message", "of": "c", "content": "\\ud800"}': "line 3: '\\ud800' is not valid Unicode",
    b'{"type": "message", "of": "c", "content": 99999999999999999999}': "line 3: ",
    b'{"type": "message", "of": "d", "content": 1}': "must follow the line of conversation 'd'",
    b'{"type": "message", "of": "c", "id": "m", "content": 1}\n'
    * 2: "line 4: conversation 'c': the message id 'm'",
    b'{"type": "message", "of": "c", "content": {"$dict": [[1, 2], [1, 3]]}}': "it has a key twice",
    b'{"type": "message", "of": "c", "content": {"$dict": {"ab": 1}}}': "a list of [key, value]",
    b'{"type": "store item", "namespace": ["a"], "name": "k", "value": 1}': "must be a JSON object",
    b'{"type": "mesage"}': 'line 3: "type" must be one of',
    b"[1]": "line 3: each line must hold a JSON object",
    b"[" * 2_000_000: "line 3: this is nested too deeply",
    CHAT: "line 3: conversation 'c' is in line 1, too",
    b'{"type": "conversation", "name": "empty"}': "line 3: conversation 'empty': it has no message",
    b'{"type": "export", "format": 1}': "line 3: the export that begins here has no line",
    b'{"type": "export", "format": 2}': "line 3: this export has format 2",
    b'{"type": "job", "queue": "q", "id": "j", "status": "done"}': "a job that has ended needs",
    b'{"type": "job", "queue": "q", "id": "j", "status": "scheduled", "cron": "x"}': "line 3: job 'q' 'j': ",
    b'{"type": "job", "queue": "q", "id": "j", "status": "waiting", "waits": [1]}': "not a valid 'step wait'",
    b'{"type": "job", "queue": "q", "id": "j", "status": "waiting"}\n'
    b'{"type": "job row", "of": "j", "key": [{}]}': "line 4: job 'q' 'j': \"key\" must be a list",
    b'{"type": "memories", "owner": "a"}\n'
    b'{"type": "memory", "of": "a", "text": "t", "score": NaN}': "line 4: Expected `float`",
    b'{"type": "agent", "name": "a", "state": "b", "states": {"a": {}}}': "its \"states\" lack 'b'",
    b'{"type": "key", "name": "\\u0007keys", "value": ""}': "this key is raftstate's own",
    b'{"type": "thread", "name": "t", "newest": {"": "1"}}': "line 3: thread 't': \"newest\" names",
}


@pytest.mark.gate
def test_a_bad_line_is_named_and_nothing_is_stored(source: Place) -> None:
    for line, message in MISTAKES.items():
        done = source.attempt(CHAT + line)
        assert (done.code, done.out) == (2, b""), line[:100]
        assert message in done.err
        assert done.err.endswith("Nothing was imported.\n")
    assert "line 1: the file is empty" in source.attempt(b"").err
    assert source.take(CHAT, "--check") == {"conversation": {"checked": 1}}
    assert source.export() == []


@pytest.mark.gate
def test_the_file_is_private_and_never_half_written_or_overwritten(source: Place, tmp_path: Path) -> None:
    (folder := tmp_path / "exports").mkdir()
    file = folder / "all.jsonl"
    source.take(CHAT)
    assert "there is no 'x'" in source.run("export", file, "--model", "files", "--name", "x").err
    assert [*folder.iterdir()] == []
    assert source.run("export", file).out == f"exported to {file}: conversation: 1\n".encode()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert "give --overwrite" in source.run("export", file).err
    assert source.run("export", file, "--overwrite").code == 0
    assert json.loads(source.run("import", file, "--log").out) == {
        "line": 2,
        "type": "conversation",
        "name": ["c"],
        "outcome": "present",
    }
    assert "can't read" in source.run("import", folder / "missing").err


@pytest.mark.parametrize("arguments", ["--name x", "--since 1h", "--ended --model files"])
def test_options_that_would_have_no_effect_are_refused(source: Place, arguments: str) -> None:
    assert source.run("export", "-", *arguments.split())[:2] == (2, b"")
