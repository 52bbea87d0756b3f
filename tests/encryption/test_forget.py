"""Tests `forget` on all models."""

from __future__ import annotations

from contextlib import nullcontext

import msgspec
import pytest

import raftstate
from raftstate.encryption import forgetting, keys
from raftstate.encryption.key_rows import KEYS
from raftstate.models.base import records
from raftstate.models.base.chunks import CHUNK_BYTES
from raftstate.models.base.tuples import pack
from tests.encryption.conftest import data_keys, stored
from tests.encryption.objects import STATES, add_without_owner, fill, seen

ANN, BOB = "ann@example.org", "bob@example.org"


@pytest.mark.gate
@pytest.mark.parametrize("sweep", [True, False])
def test_all_things_of_an_owner_go_and_nothing_else(store, other, raw, sweep):
    add_without_owner(other, "his", fill(store, "his", BOB))
    his, rows, revision = seen(other, "his", BOB), data_keys(raw), store.get("his").mod_revision
    store.put("his", b"secret of his", owner=BOB)
    add_without_owner(other, "hers", fill(store, "hers", ANN))
    hers = seen(other, "hers", ANN)
    assert all(hers.values())
    assert b"secret" not in stored(raw)
    assert b"example.org" not in stored(raw)

    assert store.forget(ANN, sweep=sweep).had_key
    assert [kind for kind, found in seen(other, "hers", ANN).items() if found] == []
    assert seen(other, "his", BOB) == his
    assert other.get("his", revision=revision).value == b"secret of his"
    if sweep:
        assert data_keys(raw) == rows

    add_without_owner(other, "hers", fill(other, "hers", ANN))
    assert seen(store, "hers", ANN) == hers
    store.forget(ANN, sweep=False)
    assert other.upkeep()["rows of forgotten owners"] > 0
    assert data_keys(raw) == rows


@pytest.mark.gate
def test_nodes_refuse_a_client_that_still_trusts_the_key(store, other, monkeypatch):
    other.put("a", b"1", owner=ANN)
    flow = other.workflow("w", owner=ANN)
    flow.checkpoint(1)
    monkeypatch.setattr(other._async.encryption, "_renew_ns", 1 << 62)
    store.forget(ANN)
    with pytest.raises(raftstate.NeededKeyMissingError):
        other.put("a", b"2", owner=ANN)
    with pytest.raises(raftstate.NeededKeyMissingError, match=f"owner '{ANN}' was forgotten"):
        flow.checkpoint(2)


def test_no_read_after_a_forget_uses_a_key_from_memory(store, other, monkeypatch):
    monkeypatch.setattr(keys, "TRUST_S", 0.5)
    store.put("a", b"1", owner=ANN)
    with other.watch(prefix="") as behind:
        revision = store.put("a", b"2", owner=ANN).revision
        store.put("b", b"3")
        assert other.get("a").value == b"2"
        store.forget(ANN, sweep=False)
        assert other.get("a") is None
        assert other.get("a", revision=revision) is None
        assert behind.next(30).key == b"b"


@pytest.mark.gate
def test_objects_that_have_met_an_owner_can_not_write_it_back(store, other, raw):
    session_id = fill(store, "hers", ANN)
    row, chat, flow = other.get("hers"), other.conversation("hers"), other.workflow("hers")
    memory, agent = other.memory(ANN), other.agent("hers", states=STATES)
    messages, state = chat.messages(), flow.restore().state
    assert (memory.count(), agent.state()) == (1, "busy")
    with other.session(session_id) as session:
        store.forget(ANN)
        session["late"] = 1
        assert not session.save()
    for write in (
        lambda: other.put("copy", row.value, owner=row.owner),
        lambda: chat.append(messages[0].content),
        lambda: flow.checkpoint(state),
        lambda: memory.add("again"),
        lambda: agent.send("go"),
    ):
        with pytest.raises(raftstate.NeededKeyMissingError, match="was forgotten"):
            write()
    assert not data_keys(raw)
    assert len(raw.range(prefix=KEYS)) == 1


@pytest.mark.gate
def test_a_hand_over_leaves_each_thing_under_its_own_key(store):
    store.put("k", b"", owner=ANN)
    ann = store.get("k").owner
    chat, giver = store.conversation("c", owner=ann), store.agent("hers", states=STATES, owner=ann)
    chat.append("hello")
    store.memory(ann).add("tea")
    giver.send("go")
    giver.hand_over(store.agent("his", states=STATES, owner=BOB), context=chat)
    store.agent("his").hand_over("nobody's", context=chat)
    with pytest.raises(raftstate.InvalidArgumentError, match="belongs to nobody"):
        store.agent("nobody's", states=STATES, owner=ANN).declare()
    store.forget(BOB)
    assert (chat.assigned(), len(giver.history())) == ("nobody's", 2)
    store.forget(ANN)
    assert [each.name for each in store.agents()] == ["nobody's"]
    assert {row.owner for row in store.scan()} == {None}
    assert store.agent("nobody's").delete()
    assert list(store.scan()) == []


@pytest.mark.gate
def test_a_thing_has_one_owner(store, other):
    early = other.workflow("w")
    early.delete()
    late = other.workflow("nobody's")
    late.checkpoint(0)
    late.delete()
    store.workflow("w", owner=ANN).checkpoint(1)
    early.checkpoint(2)
    late.checkpoint(1)
    with store.file("f", "w", owner=ANN) as file:
        file.write("hers")
    for name, whose in (("w", repr(ANN)), ("nobody's", "nobody")):
        with pytest.raises(raftstate.InvalidArgumentError, match=f"belongs to {whose}, not to '{BOB}'"):
            store.workflow(name, owner=BOB).checkpoint(3)
    with pytest.raises(raftstate.InvalidArgumentError, match="file 'f' belongs to"):
        store.file("f", "w", owner=BOB).close()
    store.forget(ANN)
    assert list(store.workflows()) == ["nobody's"]


@pytest.mark.gate
def test_a_write_that_loses_the_race_for_a_new_thing_gets_the_winners_owner(store, other):
    chat = other.conversation("c")
    assert chat.messages() == []
    with other.file("f", "a") as file:
        file.write("first")
        file.flush()
        store.delete_file("f")
        with store.file("f", "w", owner=ANN) as hers:
            hers.write("hers")
        file.write("second")
    store.conversation("c", owner=ANN).append("hers")
    chat.append("more")
    late = other.workflow("w")
    late.events.append("nobody's")
    store.workflow("w").delete()
    store.workflow("w", owner=ANN).checkpoint("hers")
    late.checkpoint("more")
    assert {row.owner for row in store.scan()} == {ANN}


def test_a_write_keeps_its_owner_and_its_compare_together_while_another_task_reads(store, other, monkeypatch):
    flow, owner = other.workflow("w"), keys.Keys.owner

    async def is_overtaken(self, name, timeout, **named):
        monkeypatch.setattr(keys.Keys, "owner", owner)
        await store._async.workflow("w", owner=ANN).checkpoint("hers")
        await flow._async.list()
        return await owner(self, name, timeout, **named)

    monkeypatch.setattr(keys.Keys, "owner", is_overtaken)
    flow.events.append("more")
    assert {row.owner for row in store.scan()} == {ANN}


@pytest.mark.gate
@pytest.mark.parametrize("named", [None, BOB])
def test_a_fork_gets_the_owner_of_what_it_copies(store, named):
    flow = store.workflow("w", owner=named)
    flow.checkpoint("first")
    store.workflow("w").delete()
    store.workflow("w", owner=ANN).checkpoint("hers")
    with pytest.raises(raftstate.InvalidArgumentError, match="belongs to") if named else nullcontext():
        flow.fork("copy")
    assert {row.owner for row in store.scan()} == {ANN}


@pytest.mark.parametrize(("mode", "owner"), [("w", None), ("x", BOB), ("a", BOB)])
def test_an_expired_file_has_no_owner(store, monkeypatch, mode, owner):
    with store.file("f", "w", owner=ANN, keep=60) as file:
        file.write("hers")
    later_ms = records.now_ms() + 60_000
    monkeypatch.setattr(records, "now_ms", lambda: later_ms)
    with store.file("f", mode, owner=owner) as file:
        file.write("new")
    assert {row.owner for row in store.scan()} == {owner}


@pytest.mark.gate
def test_a_file_takes_no_pieces_of_another_owner(store, other):
    late = other.file("f", "wb")
    late.write(bytes(CHUNK_BYTES + 1))
    with store.file("f", "w", owner=ANN) as hers:
        hers.write("hers")
    with pytest.raises(raftstate.ConflictError, match="another owner"):
        late.close()
    assert {row.owner for row in store.scan()} == {ANN}


@pytest.mark.gate
@pytest.mark.parametrize("sweep", [True, False])
def test_forks_lose_her_words_and_keep_what_others_added(store, raw, sweep):
    first = store.conversation("first", owner=BOB)
    first.append("b1", id="b1")
    hers = first.fork("hers", owner=ANN)
    for number in range(120):
        hers.append(f"a{number}", id=f"a{number}")
    hers.summarize("about her", upto=5)
    hers.edit("b1", "b1, edited")
    his, empty = hers.fork("his", owner=BOB), hers.fork("empty", owner=BOB)
    his.append("b2")
    his.edit("a0", "her words, edited")
    store.forget(ANN, sweep=sweep)

    def contents(messages):
        return [each.content for each in messages]

    his = store.conversation("his")
    assert contents(his.messages()) == contents(his.latest(2)) == his.context(1_000) == ["b1, edited", "b2"]
    assert contents(his.messages(after=1, limit=1)) == ["b2"]
    assert contents(first.messages()) == contents(empty.messages()) == ["b1, edited"]
    assert his.summary() is None
    with his.follow() as updates:
        assert [updates.next(30).data.content for _ in range(2)] == ["b1, edited", "b2"]
    assert {each.name: each.last.content for each in store.recent_conversations(BOB)} == {
        "first": "b1, edited",
        "empty": "b1, edited",
        "his": "b2",
    }
    store.upkeep()
    for name in ("first", "his", "empty"):
        store.conversation(name).erase()
    assert not data_keys(raw)


@pytest.mark.gate
def test_followers_and_mirrors_learn_of_a_forget(store, other):
    store.conversation("c", owner=ANN).append("hers")
    store.put("m/a", b"hers", owner=ANN)
    with other.conversation("c").follow() as updates, other.mirror("m/") as mirror:
        assert (updates.next(30).kind, len(mirror)) == ("message", 1)
        store.forget(ANN)
        mirror.sync()
        assert (updates.next(30).kind, len(mirror)) == ("deleted", 0)


@pytest.mark.gate
def test_an_interrupted_forget_counts_and_upkeep_finishes_it(store, other, raw, monkeypatch):
    async def dies(*arguments, **named):
        raise raftstate.NoLeaderError("no leader")

    store.put("a", b"1", owner=ANN)
    row = raw.get(KEYS + store.get("a").owner.key_id)
    with monkeypatch.context() as patched:
        patched.setattr(forgetting, "sweep", dies)
        with pytest.raises(
            raftstate.NoLeaderError, match="is deleted, but the rest of the forget is not done"
        ):
            store.forget(ANN)
    assert other.get("a") is None
    assert raw.get(row.key, revision=row.mod_revision) is None
    assert data_keys(raw) == {b"a"}
    other.upkeep()
    assert not data_keys(raw)
    [node] = raw.status()
    again = other.forget(ANN)
    assert (again.had_key, store.forget("nobody").index) == (False, 0)
    assert again.index >= node.last_erase_index > 0


@pytest.mark.slow
def test_a_restore_into_the_store_leaves_out_the_rows_of_forgotten_owners(url, store, raw, tmp_path, run):
    for name, owner in (("hers", ANN), ("his", BOB)):
        store.put(name, b"1", owner=owner)
    assert run("backup", tmp_path / "backup", "--url", url).code == 0
    store.forget(ANN)
    store.delete("his")
    done = run("restore", tmp_path / "backup", "--into", url, "--prefix", "h")
    assert store.txn().when(raftstate.where("hers").missing()).commit().succeeded
    assert (store.get("his").value, raw.get("hers")) == (b"1", None)
    assert b"left out 1 key of forgotten owners" in done.out


@pytest.mark.parametrize("newest_first", [False, True])
def test_a_file_whose_key_alone_names_its_owner_is_in_her_list(store, newest_first):
    store.file("f", "w", owner=ANN).close()
    key = pack(("file", "record", "f"))
    head = msgspec.msgpack.decode(store.get(key).value)
    del head["owner"]
    store.put(key, msgspec.msgpack.encode(head), owner=ANN)
    assert [each.owner for each in store.files(owner=ANN, newest_first=newest_first)] == [ANN]
