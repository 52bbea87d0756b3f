"""Tests master keys, their messages, and `raftstate keys`."""

from __future__ import annotations

import json

import pytest

import raftstate
from raftstate import Keyring
from raftstate.encryption import managing, sealing
from raftstate.encryption.key_rows import KEYS, ROOT
from raftstate.encryption.keyring import new_master_key
from tests.encryption.conftest import MASTERS, keyring


def _read(url, keys=None):
    with raftstate.connect(url, timeout=30, keys=keys) as store:
        return store.get("a").value


def test_keys_come_from_the_environment_a_file_or_a_function(url, tmp_path, monkeypatch):
    old, new, file, asked = new_master_key("old"), new_master_key("new"), tmp_path / "keys", []
    monkeypatch.setenv("RAFTSTATE_KEYS", f'"{old}, {new}"')  # Docker keeps the quotes of an env file
    with raftstate.connect(url, timeout=30) as store:
        store.put("a", b"1")
        master = Keyring.from_env()._master("old")
        monkeypatch.delenv("RAFTSTATE_KEYS")
        monkeypatch.setenv("RAFTSTATE_KEYS_FILE", str(file))
        file.write_text(f"# a comment\n{new}\n")
        early = Keyring.from_file(file)
        file.write_text(f"{new}\n{old}\n")
        assert _read(url) == _read(url, early) == b"1"
        assert _read(url, Keyring(lambda name: asked.append(name) or master, "any")) == b"1"
    assert asked == ["old"]


@pytest.mark.gate
def test_a_client_reads_a_corrected_master_key_without_a_restart(url, store, tmp_path):
    store.put("a", b"1")
    file = tmp_path / "keys"
    file.write_text(new_master_key("first"))
    with raftstate.connect(url, timeout=30, keys=raftstate.Keyring.from_file(file)) as client:
        with pytest.raises(raftstate.ConfigError, match="not this store's key"):
            client.get("a")
        file.write_text(raftstate.Keyring.text_of("first", MASTERS["first"]))
        assert client.get("a").value == b"1"


def test_a_wrong_master_key_stays_if_its_file_can_be_read_only_once(url, store, tmp_path):
    store.put("a", b"1")
    file = tmp_path / "keys"
    file.write_text(new_master_key("first"))
    keys = raftstate.Keyring.from_file(file)
    file.unlink()  # like a pipe from a vault
    for _ in range(2):
        with pytest.raises(raftstate.ConfigError, match="not this store's key"):
            _read(url, keys)


def test_a_master_key_stays_if_it_is_wrong_only_for_another_store(url, store, tmp_path):
    store.put("a", b"1")
    file, other_url = tmp_path / "keys", f"sqlite:///{tmp_path}/other.db"
    file.write_text(new_master_key("first"))
    shared = raftstate.Keyring.from_file(file)
    file.unlink()
    with raftstate.connect(other_url, timeout=30, keys=shared) as other:
        other.put("a", b"2")
        with (
            raftstate.connect(url, timeout=30, keys=shared) as client,
            pytest.raises(raftstate.ConfigError, match="not this store's key"),
        ):
            client.get("a")
        other.conversation("chat", owner="ann").append("this wraps a new key")


def test_a_wrong_missing_or_damaged_master_key_is_named_with_its_source(url, store, tmp_path, monkeypatch):
    def unreachable(name):
        raise ConnectionError("no route")

    store.put("a", b"1")
    key, file = new_master_key("first"), tmp_path / "keys"
    mistyped = key[:10] + ("A" if key[10] != "A" else "B") + key[11:]
    for text, says in (
        (
            new_master_key("another"),
            "master key 'first' is needed, and the file .*keys has no key of that name",
        ),
        (key, "master key 'first' from the file .*keys is not this store's key of that name"),
        (mistyped, "master key 'first' in the file .*keys is damaged"),
        (key[:-1], "master key 'first' in the file .*keys is damaged"),
        (key[6:], "master key number 1 in the file .*keys is not NAME:TEXT"),
        (f"{key} {new_master_key('first')}", "has two different master keys named 'first'"),
        ("", "the file .*keys has no master key"),
    ):
        file.write_text(text)
        with pytest.raises(raftstate.ConfigError, match=says) as raised:
            _read(url, Keyring.from_file(file))
        assert key[12:30] not in str(raised.value)
    for make, says in (
        (lambda: Keyring.from_file(tmp_path / "none"), "can't read the master keys in the file .*none"),
        (lambda: Keyring.from_file(key), "^a master key was given in place of the path of a file;"),
        (Keyring.from_env, "set RAFTSTATE_KEYS or RAFTSTATE_KEYS_FILE"),
        (
            lambda: Keyring(unreachable, "x"),
            "master key 'first': the function .*unreachable raised .*no route",
        ),
        (lambda: Keyring(lambda _: b"short", "x"), "master key 'first' from the function .* got 5 bytes"),
    ):
        with pytest.raises(raftstate.ConfigError, match=says):
            _read(url, make())


@pytest.mark.gate
def test_a_damaged_or_deleted_row_of_a_key_is_never_taken_for_a_forget(url, store, raw):
    store.put("a", b"1", owner="ann")
    row = raw.get(KEYS + store.get("a").owner.key_id)
    raw.put(row.key, row.value[:-1] + bytes([row.value[-1] ^ 1]))
    with pytest.raises(raftstate.DataLossError, match=r"b'a': the store's row of keys key/\w+ is damaged"):
        _read(url, keyring())
    raw.delete(row.key)
    with pytest.raises(raftstate.DataLossError, match="nobody has forgotten it"):
        _read(url, keyring())
    with pytest.raises(raftstate.NeededKeyMissingError):
        store.put("b", b"would be lost", owner="ann")
    raw.delete(ROOT)
    with pytest.raises(raftstate.FailedPreconditionError, match="root row of its keys was deleted"):
        _read(url, keyring())


@pytest.mark.gate
def test_a_rotation_changes_the_master_key_and_the_secrets_but_no_value(url, raw):
    with raftstate.connect(url, timeout=30, keys=keyring("first", "second")) as store:
        store.put("a", b"1", owner="ann")
        store.conversation("c", owner="bob").append("hello")
        store.memory("bob").add("likes tea")
        before = raw.get("a")
        assert store._run(managing.rotate(store._async.encryption, "second", lambda _: None)) == 3
        store.put("b", b"2", owner="ann")
        store.put("new", b"3", owner="cy")
    assert raw.get("a") == before
    generation = slice(sealing.ID.stop, sealing.ID.stop + 2)
    assert (before.value[generation], raw.get("b").value[generation]) == (b"\0\0", b"\0\1")
    with raftstate.connect(url, timeout=30, keys=keyring("second")) as store:
        assert [store.get(key).value for key in ("a", "b", "new")] == [b"1", b"2", b"3"]
        assert list(store.conversations(owner="bob")) == ["c"]
        assert not store.memory("bob").add("likes tea").new
    with pytest.raises(raftstate.ConfigError, match="master key 'second' is needed"):
        _read(url, keyring("first"))
    assert not any(master in row.value for row in raw.scan() for master in MASTERS.values())


@pytest.mark.gate
def test_the_commands_take_a_plain_store_to_a_forget(url, run, monkeypatch):
    def told(*arguments):
        done = run(*arguments, "--url", url, "--json")
        assert done.code == 0, done.err
        return [json.loads(line) for line in done.out.splitlines()]

    told("put", "a", "in clear")
    assert "RAFTSTATE_KEYS" in run("keys", "init", "--url", url).err
    one, two = (run("keys", "new", name).out.decode().strip() for name in ("one", "two"))
    monkeypatch.setenv("RAFTSTATE_KEYS", one)
    assert "`raftstate keys init`" in run("get", "a", "--url", url).err
    assert told("keys", "init") == [{"phase": "announced"}]
    assert "keys init --move" in run("keys", "forget", "ann", "--url", url).err
    assert told("keys", "init", "--move")[0]["written"] == 1
    told("put", "b", "hers", "--owner", "ann")
    monkeypatch.setenv("RAFTSTATE_KEYS", f"{two},{one}")
    assert "--to" in run("keys", "rotate", "--url", url).err  # a guess could choose a stolen key again
    assert told("keys", "rotate", "--to", "two") == [{"master": "two", "keys": 2}]
    assert {(key["owner"], key["master"]) for key in told("keys", "list")} == {("", "two"), ("ann", "two")}
    [forgotten] = told("keys", "forget", "ann", "--wait")
    assert (forgotten["rows"], [each["state"] for each in forgotten["members"]]) == (1, ["done"])
    assert [key["forgotten"] for key in told("keys", "list", "--owner", "ann")] == [True]
    assert b"(forgotten)" in run("keys", "list", "--url", url).out
    assert run("keys", "forget", "anne", "--url", url).code == 1
    assert run("get", "a", "--url", url).out.strip() == b"in clear"


@pytest.mark.parametrize(
    "ask",
    [
        lambda store: list(store.conversations(owner="ann")),
        lambda store: store.recent_conversations("ann"),
        lambda store: list(store.agents(owner="ann")),
        lambda store: list(store.sessions(owner="ann")),
        lambda store: store.memory("ann").search("secret"),
        lambda store: store.memory("ann").recent(),
        lambda store: store.memory("ann").text(100),
        lambda store: store.memory("ann").count(),
        lambda store: store.memory("ann").get("0123"),
        lambda store: store.memory("ann").forget("0123"),
        lambda store: store.memory("ann").erase(),
        lambda store: store.together(lambda t: t.memory("ann").recent()),
    ],
)
def test_a_client_without_keys_is_not_told_that_an_owner_has_nothing(store, plain, ask):
    store.put("a", b"", owner="ann")
    with pytest.raises(raftstate.ConfigError, match=r"this store is encrypted.*RAFTSTATE_KEYS_FILE"):
        ask(plain)


@pytest.mark.gate
@pytest.mark.parametrize("step", ["_renew", "pages"])
def test_a_rotation_ends_when_one_to_another_master_key_overtakes_it(url, monkeypatch, step):
    async def overtake():
        monkeypatch.setattr(managing, step, real)
        await managing.rotate(keys, "first", lambda _: None)

    async def renew_late(*arguments):
        await overtake()
        return await real(*arguments)

    async def end_late(*arguments):
        async for page in real(*arguments):
            yield page
        await overtake()

    real = getattr(managing, step)
    monkeypatch.setattr(managing, step, renew_late if step == "_renew" else end_late)
    with raftstate.connect(url, timeout=30, keys=keyring("first", "second")) as store:
        store.put("a", b"1")
        keys = store._async.encryption
        with pytest.raises(raftstate.ConflictError, match="rotation to master key 'first' has begun"):
            store._run(managing.rotate(keys, "second", lambda _: None))
    assert _read(url, keyring("first")) == b"1"
