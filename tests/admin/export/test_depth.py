"""Whatever a model has accepted can be exported and imported, however deeply it is nested."""

from __future__ import annotations

import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass

import pytest

import raftstate
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from raftstate.models.codec.nesting import LEVELS_MAX, allowing_levels
from tests.admin.export.objects import STATES
from tests.support.commands import Result
from tests.support.nested import LEVELS as PLAIN_LEVELS
from tests.support.nested import nested

pytestmark = [pytest.mark.sqlite]


@dataclass
class Reply:
    to: Reply | bytes


LEVELS = {**PLAIN_LEVELS, "dataclass": Reply}


def in_a_job(use):
    def save(store, name, value):
        raised = []

        def function(job):
            try:
                return use(job, value)
            except raftstate.InvalidArgumentError as error:
                raised.append(error)

        job = store.queue(name, retries=0).add()
        store.queue(name, retries=0).work(function, until_empty=True)
        if raised or store.queue(name).job(job.id).status == "dead":
            raise raftstate.InvalidArgumentError("the job has refused it")

    return save


def save_session(store, name, value):
    with store.session() as session:
        session["deep"] = value


def save_checkpoints(store, name, value):
    for number in range(2):  # the second one is a delta
        store.workflow(name).checkpoint({"deep": value, "number": number})


def save_step(store, name, value):
    with store.workflow(name).claim() as run:
        run.step("deep", lambda: value)


def save_memory_twice(store, name, value):
    store.memory(name).add("likes tea", metadata={"deep": value}).update("likes coffee")


def save_message_for_a_job(store, name, value):
    store.queue(name).add().send("deep", value)


SAVES = {
    "job's data": lambda store, name, value: store.queue(name).add(value),
    "job's message": save_message_for_a_job,
    "job's result": in_a_job(lambda job, value: value),
    "job's step": in_a_job(lambda job, value: job.step("deep", lambda: value) and None),
    "job's progress": in_a_job(lambda job, value: job.progress(value)),
    "job's question": in_a_job(lambda job, value: job.receive("deep", question=value)),
    "message": lambda store, name, value: store.conversation(name).append(value),
    "conversation": lambda store, name, value: store.conversation(name, metadata={"a": value}).append("hi"),
    "memory": save_memory_twice,
    "agent": lambda store, name, value: store.agent(name, states=STATES).send("go", {"deep": value}),
    "checkpoint": save_checkpoints,
    "checkpoint's metadata": lambda store, name, value: store.workflow(name).checkpoint(1, {"a": value}),
    "workflow's step": save_step,
    "workflow's event": lambda store, name, value: store.workflow(name).events.append("deep", value),
    "session": save_session,
}

IN_A_DICT = {"conversation", "memory", "agent", "checkpoint", "checkpoint's metadata"}
"""These saves put the value into a dict, which is one more level."""


def save_deepest(store, name, save, level):
    """Search for the deepest value that is accepted. Those on the way stay in the store, too."""
    accepted, refused = 0, sys.getrecursionlimit()
    while refused - accepted > 1:
        depth = (accepted + refused) // 2
        with suppress(raftstate.InvalidArgumentError):
            save(store, f"{name} {depth}", nested(level, depth))
            accepted = depth
        refused = refused if accepted == depth else depth
    assert accepted > 50, name
    return accepted


def run_process(*arguments):
    done = subprocess.run([sys.executable, "-m", "raftstate", *map(str, arguments)], capture_output=True)
    return Result(done.returncode, done.stdout, done.stderr.decode())


def round_trip(run, folder, *import_options):
    """Export a store, import it, and export the copy. Return the lines, which must be the same."""
    exports = []
    for verb, store in ("export", "old"), ("import", "new"), ("export", "new"):
        file = folder / ("new.jsonl" if (verb, store) == ("export", "new") else "old.jsonl")
        options = import_options if verb == "import" else ()
        done = run(verb, file, *options, "--url", f"sqlite:///{folder}/{store}.db", "--timeout", 60)
        assert done.code == 0, done.err[-2_000:]
        exports.append(sorted(file.read_bytes().splitlines()[1:]))
    is_same = exports[0] == exports[-1]  # pytest would take long to show a difference
    assert is_same
    return exports[0]


@pytest.mark.slow
@pytest.mark.parametrize("has_keys", [False, True])
@pytest.mark.parametrize("level", LEVELS)
def test_the_deepest_values_of_each_model_come_back(level, has_keys, run, tmp_path, monkeypatch):
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("test") if has_keys else "")
    with raftstate.connect(f"sqlite:///{tmp_path}/old.db", timeout=60) as store:
        for name, save in SAVES.items():
            accepted = save_deepest(store, name, save, LEVELS[level])
            if level != "dataclass":
                assert accepted == LEVELS_MAX - (name in IN_A_DICT), name
    assert sum(b"dGhlIGNvcmU=" in line for line in round_trip(run, tmp_path)) >= len(SAVES)


@pytest.mark.slow
def test_values_from_before_the_limit_come_back(tmp_path):
    limit = sys.getrecursionlimit()
    with raftstate.connect(f"sqlite:///{tmp_path}/old.db", timeout=60) as store:
        sys.setrecursionlimit(20_000)
        try:
            with allowing_levels(10_000):
                for name in ("job's data", "message", "memory", "checkpoint"):
                    SAVES[name](store, name, nested(LEVELS["numbered dict"], 3_000))
        finally:
            sys.setrecursionlimit(limit)
    round_trip(run_process, tmp_path, "--max-levels", 3_001)
    refused = run_process("import", tmp_path / "old.jsonl", "--url", f"sqlite:///{tmp_path}/other.db")
    assert (refused.code, "keep it within 500 levels" in refused.err) == (2, True)


@pytest.mark.gate
def test_a_line_that_is_too_deep_overflows_no_stack(tmp_path):
    (tmp_path / "deep.jsonl").write_text("[" * 2_000_000)
    done = run_process("import", tmp_path / "deep.jsonl", "--url", f"sqlite:///{tmp_path}/new.db")
    assert (done.code, "line 1: this is nested too deeply" in done.err) == (2, True)


@pytest.mark.slow
@pytest.mark.parametrize("level", ["dict", "list", "numbered dict"])
def test_the_deepest_items_and_states_of_langgraph_come_back(level, run, tmp_path):
    checkpoints = pytest.importorskip("langgraph.checkpoint.base")
    from raftstate.integrations.langgraph import RaftSaver, RaftStore

    def save_item(store, name, value):
        RaftStore(store).put(("deep",), name, {"deep": value})

    def save_state(store, name, value):
        checkpoint = checkpoints.empty_checkpoint()
        checkpoint |= {"channel_values": {"deep": value}, "channel_versions": {"deep": 1}}
        thread = {"configurable": {"thread_id": name, "checkpoint_ns": ""}}
        try:
            RaftSaver(store).put(thread, checkpoint, {}, {"deep": 1})
        except TypeError as error:  # LangGraph's serializer has a limit of its own
            raise raftstate.InvalidArgumentError(str(error)) from error

    with raftstate.connect(f"sqlite:///{tmp_path}/old.db", timeout=60) as store:
        save_deepest(store, "item", save_item, LEVELS[level])
        save_deepest(store, "state", save_state, LEVELS[level])
    round_trip(run, tmp_path)
