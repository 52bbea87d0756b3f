"""A client with keys believes no node, and old secrets can be retired."""

from __future__ import annotations

import json

import pytest

import raftstate
from raftstate import DataLossError, Get
from raftstate.admin.doctor import master_keys
from raftstate.client.api import kv, values
from raftstate.encryption import managing, migration
from raftstate.encryption.key_rows import KEYS, ROOT
from raftstate.encryption.keyring import new_master_key
from raftstate.encryption.keys import is_unsealed
from raftstate.encryption.sealing import generation_of
from tests.encryption.conftest import keyring, plant
from tests.models.catalog import MODELS, SECRET


def test_a_row_that_was_not_asked_for_is_refused(store, raw, monkeypatch):
    store.put_many([("ann", b"1"), ("bob", b"2")])
    bobs, page = raw.get("bob"), raw.range("bob", "boc")
    answer = raw.txn().then(Get("bob")).commit()
    honest = kv.pair_read

    async def execute(*_, **__):
        return answer

    monkeypatch.setattr(kv, "pair_read", lambda reply: bobs if honest(reply).key == b"ann" else honest(reply))
    monkeypatch.setattr(values, "range_result", lambda *_, **__: page)
    monkeypatch.setattr(store._async, "_execute", execute)
    for read in (
        lambda: store.get("ann"),
        lambda: store.range(prefix="a"),
        store.txn().then(Get("ann")).commit,
    ):
        with pytest.raises(DataLossError, match="not asked for"):
            read()


def test_the_key_of_another_owner_is_refused(store, other, raw, monkeypatch):
    store.put("bob", b"2", owner="bob")
    bobs = raw.range(prefix=KEYS + store._async.encryption.id_start("bob"))
    other.get("bob")
    monkeypatch.setattr(values, "range_result", lambda *_, **__: bobs)
    with pytest.raises(DataLossError, match="not asked for"):
        other.put("ann", b"1", owner="ann")


@pytest.mark.gate
def test_the_phase_goes_back_only_for_a_new_move(url, raw):
    raw.put("payee", b"Ann")
    with raftstate.connect(url, timeout=30, keys=keyring()) as store:
        keys, old_roots = store._async.encryption, []
        store._run(managing.init(keys))
        for phase in ("moving", "encrypted", "moving", "encrypted"):
            old_roots += [raw.get(ROOT).value] * (keys.cache.root.phase != "encrypted")
            store._run(migration._set_phase(keys, phase))
        for root in old_roots:
            plant(raw, ROOT, root)
            with pytest.raises(DataLossError, match="old root row"):
                store._run(keys.refresh(None))


@pytest.mark.gate
def test_after_a_rewrite_no_value_is_under_an_old_secret(store, raw):
    for model in MODELS.values():
        model.write(store, "a", "ann", keep=3_600)
    job = store.queue("mail").add(1)
    owners = {row.key: row.owner for row in store.scan()}
    store._run(managing.rotate(store._async.encryption, "first", lambda count: None))
    assert store._run(migration.rewrite(store._async, lambda progress: None))[0] > len(MODELS)
    assert {generation_of(row.value) for row in raw.scan() if not is_unsealed(row.key)} == {1}
    assert {row.key: row.owner for row in store.scan()} == owners
    assert all(SECRET in repr(model.read(store, "a", "ann")) for model in MODELS.values())
    store.queue("mail").work(lambda job: 2, until_empty=True)
    assert job.result(timeout=30) == 2


@pytest.mark.parametrize(("mode", "verdict"), [(0o600, "ok"), (0o640, "warning"), (0o602, "warning")])
def test_a_file_of_master_keys_that_others_can_use_is_reported(tmp_path, monkeypatch, caplog, mode, verdict):
    (tmp_path / "keys").write_text(new_master_key("a"))
    (tmp_path / "keys").chmod(mode)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("RAFTSTATE_KEYS_FILE", "~/keys")
    raftstate.Keyring.from_env()
    assert [each.verdict for each in master_keys.diagnose()] == [verdict]
    assert ("chmod 600" in caplog.text) == (verdict == "warning")


@pytest.mark.gate
def test_the_commands_forget_in_clear_and_rewrite(url, run, monkeypatch):
    with raftstate.connect(url, timeout=30) as store:
        store.conversation("c", owner="ann").append("hers")
        store.put("motto", b"stays")
        assert "`--plain`" in run("keys", "forget", "ann", "--url", url).err
        assert b"history and backups still" in run("keys", "forget", "ann", "--plain", "--url", url).out
        assert [*store.conversations()] == []
    monkeypatch.setenv("RAFTSTATE_KEYS", new_master_key("a"))
    for words in (("init", "--move"), ("rotate", "--to", "a")):
        assert run("keys", *words, "--url", url).code == 0
    assert json.loads(run("keys", "rewrite", "--json", "--url", url).out)["written"] == 1
