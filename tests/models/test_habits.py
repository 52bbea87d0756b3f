"""The habits that all models share. A new model needs a row in `MODELS`."""

from __future__ import annotations

import os
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import raftstate
from raftstate import ConfigError, InvalidArgumentError
from raftstate.encryption import keys, managing, migration
from raftstate.models.base import records
from raftstate.models.base.tuples import pack
from raftstate.models.conversation.keys import NOTES
from raftstate.models.objects import forget_plain, kinds, registry
from tests.migrations.stopping import stopping_after
from tests.models.catalog import (
    MODELS,
    SECRET,
    write_file,
)
from tests.models.memory_store import StoppedError

MASTER = os.urandom(32)
KEYS = raftstate.Keyring(lambda name: MASTER, "test")


@pytest.fixture
def url(url, monkeypatch):
    monkeypatch.setattr(keys, "TRUST_S", 0.05)
    return url


def test_each_model_is_here():
    folders = {path.parent.name for path in Path(raftstate.__file__).parent.glob("models/*/__init__.py")}
    assert folders - {"base", "codec", "interface", "maintenance", "objects"} == MODELS.keys()


@pytest.mark.parametrize("model", MODELS.values(), ids=MODELS)
def test_each_model_is_in_the_list_that_all_tools_use(url, model, monkeypatch):
    with raftstate.connect(url, timeout=60) as store:
        model.write(store, "a", "ann", keep=3_600)
        known = registry.Objects(store._async)
        assert [key for key in left_in(store) if known.stands_alone(key)] == []
        [kind] = {known.models[each.kind] for each in map(known.object_of, left_in(store)) if each}
        assert kind.NAMES_OWNERS
        later_ms = records.now_ms() + 7_200_000
        monkeypatch.setattr(records, "now_ms", lambda: later_ms)
        assert store.upkeep().keys() >= kind.EXPIRING.keys() != set()


def test_each_description_of_a_model_is_in_the_list():
    def descriptions(base):
        below = [each for child in base.__subclasses__() for each in descriptions(child)]
        return [base, *below] if hasattr(base, "KIND") else below

    assert set(descriptions(registry.Model)) == set(registry.MODELS)


def left_in(store):
    """Return all keys but that of a queue's limits, which are nobody's."""
    return [row.key for row in store.scan() if not row.key.endswith(b"limits\x00")]


def next_millisecond():
    """Return a moment that is later than all writes so far, and no later than the next one."""
    moment = datetime.now(UTC) + timedelta(milliseconds=1)
    moment -= timedelta(microseconds=moment.microsecond % 1_000)
    while datetime.now(UTC) <= moment:
        pass
    return moment


@pytest.mark.parametrize("keyring", [False, KEYS], ids=["in clear", "with keys"])
@pytest.mark.parametrize("model", MODELS.values(), ids=MODELS)
def test_owners_durations_lists_and_removal(url, model, keyring):
    with raftstate.connect(url, timeout=60, keys=keyring) as store:
        model.write(store, "a", "ann", keep=3_600)
        between = next_millisecond()
        model.write(store, "b", "ann", keep=timedelta(hours=1))
        model.write(store, "c", "bob")

        assert SECRET in repr(model.read(store, "a", "ann"))
        for call in (model.read, model.write, model.delete) if model.has_names else ():
            with pytest.raises(InvalidArgumentError, match="belongs to 'ann', not to 'bob'"):
                call(store, "a", "bob")

        assert [*model.names(store, owner="ann", newest_first=True)] == ["b", "a"]
        assert [*model.names(store, owner="ann", since=between)] == ["b"]
        assert [*model.names(store, owner="ann", until=between)] == ["a"]

        model.delete(store, "b", "ann")
        assert [*model.names(store, owner="ann")] == ["a"]
        store.forget("ann", plain=True)
        assert ([*model.names(store, owner="ann")], [*model.names(store, owner="bob")]) == ([], ["c"])


def test_a_workflow_and_a_file_get_their_owner_in_one_commit(url):
    def write(both):
        both.workflow("a", owner="ann").checkpoint(1)
        write_file(both, "a", "ann")

    with raftstate.connect(url, timeout=60) as store:
        store.together(write)
        assert [[*MODELS[each].names(store, owner="ann")] for each in ("workflow", "files")] == [["a"], ["a"]]


def test_of_two_first_writers_only_one_owns_a_workflow(url):
    with raftstate.connect(url, timeout=60) as store:
        bobs = store.workflow("a", owner="bob")
        bobs.checkpoint(1)
        bobs.delete()
        store.workflow("a", owner="ann").checkpoint(2)
        with pytest.raises(InvalidArgumentError, match="belongs to 'ann'"):
            bobs.events.append("late")


@pytest.mark.gate
def test_owners_that_were_named_in_clear_are_forgotten_after_a_move_to_encryption(url):
    with raftstate.connect(url, timeout=60, keys=False) as plain:
        for model in MODELS.values():
            model.write(plain, "a", "ann")
        plain.workflow("a").fork("fork")
        with raftstate.connect(url, timeout=60, keys=KEYS) as store:
            store._run(managing.init(store._async.encryption))
            store._run(migration.move(store._async, lambda progress: None))
            with pytest.raises(ConfigError, match="without keys"):
                plain.forget("ann", plain=True)
            assert [*store.workflows(owner="ann")] == ["a", "fork"]
            store.forget("ann")
            assert left_in(store) == []


@pytest.mark.gate
def test_forgetting_in_clear_leaves_no_row_and_says_what_stays(url, caplog):
    with raftstate.connect(url, timeout=60, keys=False) as store:
        for model in MODELS.values():
            model.write(store, "a", "ann")
        assert store.forget("ann", plain=True).rows == len(MODELS)
        assert left_in(store) == []
    assert "its history and its backups still have them" in caplog.text


@pytest.mark.parametrize("time", [30, timedelta(seconds=30)])
def test_durations_are_seconds_or_timedeltas(url, time):
    with raftstate.connect(url, timeout=time) as store:
        flow, chat = store.workflow("a"), store.conversation("a")
        with flow.claim(ttl=time, timeout=time) as run, run.autosave(every=time):
            assert run.with_options(wait=time, timeout=time).step("count", len, "abc") == 3
        assert flow.prune(older_than=time, timeout=time) == 0
        chat.append("why?", id="q", pending=True, timeout=time)
        with store.lock("a", ttl=time, timeout=time), store.lease(time), chat.answer("q", ttl=time):
            assert chat.follow().next(time).kind == "message"
        store.election("a", ttl=time)
        store.queue("a", wait=time, timeout=time).add(1, delay=time)


@pytest.mark.gate
def test_forgetting_in_clear_says_when_another_s_fork_would_keep_messages(url):
    with raftstate.connect(url, timeout=60, keys=False) as store:
        chat = store.conversation("a", owner="ann")
        chat.append(SECRET)
        chat.fork("hers").fork("his", owner="bob")
        store.memory("ann").add(SECRET)
        left_summary = pack((NOTES, "erased", b"branch", "summary", -1))  # an old erase has left it
        store.put(left_summary, SECRET.encode())
        for _ in range(2):
            with pytest.raises(raftstate.FailedPreconditionError, match="'his'"):
                store.forget("ann", plain=True)
        assert store.get(left_summary) is None
        assert (store.memory("ann").count(), store.conversation("his").length()) == (0, 1)
        store.conversation("his").delete()
        store.forget("ann", plain=True)
        assert left_in(store) == []


@pytest.mark.parametrize("commits", [1, 2])
async def test_forgetting_in_clear_finishes_a_chat_whose_delete_was_interrupted(url, commits):
    async with raftstate.connect_async(url, timeout=60, keys=False) as store:
        await store.conversation("a", owner="ann").append(SECRET)
        with pytest.raises(StoppedError):
            await forget_plain.forget_plain(stopping_after(commits, store), "ann", None)
        await store.forget("ann", plain=True)
        assert [row.key async for row in store.scan()] == []


def test_forgetting_in_clear_takes_what_expires_or_is_added_meanwhile(url, monkeypatch):
    async def meanwhile(model, owner, timeout):
        if not calls:
            later_ms = records.now_ms() + 7_200_000
            monkeypatch.setattr(records, "now_ms", lambda: later_ms)
            await model.store.memory(owner).add(SECRET)  # as a job does that still runs
        calls.append(owner)
        return await forget_files(model, owner, timeout)

    calls, forget_files = [], kinds.Files.forget
    others = [model for model in forget_plain.MODELS if model is not kinds.Files]
    monkeypatch.setattr(forget_plain, "MODELS", (*others, kinds.Files))
    monkeypatch.setattr(kinds.Files, "forget", meanwhile)
    with raftstate.connect(url, timeout=60, keys=False) as store:
        store.queue("q").add(SECRET, owner="ann")
        with store.file("a", "w", owner="ann", keep=3_600) as file:
            file.write(SECRET)
        store.forget("ann", plain=True)
        assert left_in(store) == []
