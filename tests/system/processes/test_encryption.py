"""What an encrypted cluster of real nodes holds in its files, its memory and its backups."""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

import raftstate
from raftstate.admin.backup.opening import open_location
from raftstate.encryption import managing, migration
from raftstate.encryption.key_rows import KEYS, Wrapped, decode
from raftstate.encryption.keyring import new_master_key
from raftstate.supervisor import LocalCluster
from tests.admin.backup.locations import holding
from tests.encryption.conftest import MASTERS, keyring
from tests.encryption.objects import add_without_owner, fill, seen
from tests.support.etcd_server import EtcdServer, needs_etcd
from tests.system.processes.erasing import files_with, until_erased

pytestmark = [pytest.mark.processes, pytest.mark.slow]

ANN, BOB = "ann@example.org", "bob@example.org"
HIDDEN = (b"secret of ", b"secret for ", b"@example.org")
"""All texts that `things` writes have one of these."""


def memory_has(pid: int, wanted: tuple[bytes, ...]) -> set[bytes]:
    """Return which of these are in the writable memory of a node that this test has started."""
    found: set[bytes] = set()
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        for start, end in re.findall(
            r"^(\w+)-(\w+) rw-p", Path(f"/proc/{pid}/maps").read_text(), re.MULTILINE
        ):
            with suppress(OSError):  # unmapped meanwhile
                memory.seek(int(start, 16))
                content = memory.read(int(end, 16) - int(start, 16))
                found |= {each for each in wanted if each in content}
    return found


def wrapped_key(raw, store, name):
    """Return the bytes that would bring back the key of a row."""
    return decode(raw.get(KEYS + store.get(name).owner.key_id), Wrapped).ciphertext


@pytest.mark.skipif(sys.platform != "linux", reason="it reads the nodes' memory through /proc")
def test_no_file_log_backup_or_memory_has_a_text_and_no_backup_gives_a_forgotten_one_back(
    cluster, tmp_path, run
):
    place = tmp_path / "backup"
    with (
        raftstate.connect(cluster.url, timeout=60, keys=keyring()) as store,
        raftstate.connect(cluster.url, timeout=60, keys=False) as raw,
    ):
        assert store.get("hers") is None
        assert run("backup", place, "--url", cluster.url).code == 0
        for name, owner in (("hers", ANN), ("his", BOB)):
            add_without_owner(store, name, fill(store, name, owner))
        store.queue("q").add("secret of nobody")
        revision = store.put("a visible name", b"secret of nobody").revision
        assert run("backup", place, "--url", cluster.url).code == 0
        his, key, files = seen(store, "his", BOB), wrapped_key(raw, store, "hers"), open_location(str(place))

        # The name of a row shows that each search works.
        wanted = (b"a visible name", *HIDDEN, MASTERS["first"])
        for node in cluster.nodes:
            assert [each for each in wanted if files_with(node.data, each)] == [wanted[0]]
            assert not any(each in node.log.read_bytes() for each in wanted[1:])
            assert memory_has(node.pid, wanted) == {wanted[0]}
            assert files_with(node.data, key)
        assert [each for each in wanted if holding(files, each)] == [wanted[0]]
        assert holding(files, key)

        until_erased(store, store.forget(ANN).index)
        assert run("backup", place, "--url", cluster.url).code == 0
        assert not any(files_with(node.data, key) for node in cluster.nodes)
        assert not holding(files, key)

    assert run("restore", place, tmp_path / "restored", "--revision", revision).code == 0
    with LocalCluster(tmp_path / "restored", port=0) as restored:
        restored.wait_for_leader()
        with raftstate.connect(restored.url, timeout=60, keys=keyring()) as store:
            assert not any(seen(store, "hers", ANN).values())
            assert seen(store, "his", BOB) == his
            assert store.upkeep()["rows of forgotten owners"] > 0


def test_a_move_under_load_leaves_no_text_in_any_file(cluster):
    async def move_and_rotate():
        async with (
            raftstate.connect_async(cluster.url, timeout=60, keys=keyring("first", "second")) as admin,
            raftstate.connect_async(cluster.url, timeout=60, keys=keyring("first", "second")) as store,
        ):
            await managing.init(admin.encryption)
            is_over, counts = False, [0] * 4

            async def write(writer):
                chat = store.conversation(f"load {writer}", owner=f"{writer}@example.org")
                while not is_over:
                    await chat.append(f"secret of {counts[writer]}")
                    counts[writer] += 1

            writers = asyncio.gather(*map(write, range(4)))
            try:
                _, index = await migration.move(admin, lambda _: None)
                await managing.rotate(admin.encryption, "second", lambda _: None)
            finally:
                is_over = True
                await writers
            return index, counts

    with raftstate.connect(cluster.url, timeout=60) as plain:
        add_without_owner(plain, "hers", fill(plain, "hers", ANN, only_old=True), only_old=True)
        hers = seen(plain, "hers", ANN)
    assert any(files_with(node.data, HIDDEN[0]) for node in cluster.nodes)
    index, counts = asyncio.run(move_and_rotate())
    with raftstate.connect(cluster.url, timeout=60, keys=keyring("second")) as store:
        until_erased(store, index)
        assert [each for each in HIDDEN for node in cluster.nodes if files_with(node.data, each)] == []
        assert seen(store, "hers", ANN) == hers
        for writer, count in enumerate(counts):
            messages = store.conversation(f"load {writer}").messages(limit=1_000_000)
            assert [each.content for each in messages] == [f"secret of {number}" for number in range(count)]
            assert len(store.recent_conversations(f"{writer}@example.org")) == 1
            store.forget(f"{writer}@example.org", sweep=False)
        store.forget(ANN)
        assert list(store.scan(prefix=b"\x07log")) == []


@pytest.mark.timeout(900)  # 30,000 writes take over five minutes on a busy machine
@pytest.mark.parametrize("count", [400, pytest.param(10_000, marks=pytest.mark.prove)])
async def test_one_owner_among_many_is_forgotten_and_all_others_keep_their_history(tmp_path, count):
    owners = [f"owner {number}" for number in range(count)]

    async def save(owner):
        workflow = store.workflow(owner, owner=owner)
        await workflow.checkpoint({"of": owner})
        revision = (await store.put(owner, b"old", owner=owner)).revision
        await store.put(owner, b"new", owner=owner)
        return revision

    async def read(owner, revision):
        restored, old = await other.workflow(owner).restore(), await other.get(owner, revision=revision)
        return restored and restored.state["of"], old and old.value

    async def for_all(call, *lists):
        rows = list(zip(*lists, strict=True))
        parts = (rows[first : first + 200] for first in range(0, len(rows), 200))
        return [result for part in parts for result in await asyncio.gather(*(call(*row) for row in part))]

    with LocalCluster(tmp_path / "cluster", nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        async with (
            raftstate.connect_async(cluster.url, timeout=60, keys=keyring()) as store,
            raftstate.connect_async(cluster.url, timeout=60, keys=keyring()) as other,
        ):
            revisions = await for_all(save, owners)
            assert (await store.forget(owners[7])).rows == 5  # three of them are in the index
            expected = [(None, None) if owner == owners[7] else (owner, b"old") for owner in owners]
            assert await for_all(read, owners, revisions) == expected


@pytest.mark.parametrize("writes_before", [0, 1, 2])
async def test_a_forget_whose_leader_is_killed_is_done_or_not_done(cluster, monkeypatch, writes_before):
    """The leader dies while the transaction or a delete of the sweep is on its way."""
    async with (
        raftstate.connect_async(cluster.url, timeout=60, keys=keyring()) as store,
        raftstate.connect_async(cluster.url, timeout=60, keys=keyring()) as other,
        raftstate.connect_async(cluster.url, timeout=60, keys=False) as raw,
    ):
        await store.put_many([("a", b"1"), ("b", b"2")], owner=ANN)
        await store.put("c", b"3", owner=BOB)
        key = decode(await raw.get(KEYS + (await store.get("a")).owner.key_id), Wrapped).ciphertext
        leader, execute, sent = await asyncio.to_thread(cluster.wait_for_leader), store._execute, 0

        async def dying(operation, timeout, *, first=False):
            nonlocal sent
            sent += 1
            if sent != writes_before + 1:
                return await execute(operation, timeout, first=first)
            write = asyncio.ensure_future(execute(operation, timeout, first=first))
            await asyncio.to_thread(cluster.kill, leader)
            write.cancel()
            await asyncio.wait([write])
            raise raftstate.IndefiniteError("the caller gave up, too")

        with monkeypatch.context() as patched:
            patched.setattr(store, "_execute", dying)
            with pytest.raises(raftstate.IndefiniteError):
                await store.forget(ANN)
        left = [row.key for row in await other.range()]
        assert left == [b"c"] or (left == [b"a", b"b", b"c"] and not writes_before)

        index = (await store.forget(ANN)).index
        assert [row.key for row in await other.range()] == [b"c"]
        assert {each.name: each.state for each in await store.erase_progress(index)}[leader] == "unreachable"
    await asyncio.to_thread(cluster.restart, leader)
    with raftstate.connect(cluster.url, timeout=60) as plain:
        await asyncio.to_thread(until_erased, plain, index)
    assert not any(files_with(node.data, key) for node in cluster.nodes)


FORKS = """
import os, raftstate
store = raftstate.connect(timeout=60)  # gRPC must not have been used before a fork
for name in ("a", "b"):
    if not os.fork():
        store.put(name, name.encode(), owner="ann")
        store.close()
        os._exit(0)
assert [os.wait()[1], os.wait()[1]] == [0, 0]
print([(row.value, row.owner) for row in store.range()], len({row.owner.key_id for row in store.range()}))
"""


def test_forked_workers_of_a_new_store_agree_on_its_keys(cluster):
    environment = os.environ | {"RAFTSTATE_URL": cluster.url, "RAFTSTATE_KEYS": new_master_key("one")}
    done = subprocess.run(
        [sys.executable, "-c", FORKS], env=environment, capture_output=True, text=True, timeout=60
    )
    assert (done.stdout, done.stderr) == ("[(b'a', 'ann'), (b'b', 'ann')] 1\n", "")


@needs_etcd
def test_an_etcd_is_encrypted_and_moved_but_forgets_nobody(tmp_path):
    with (
        EtcdServer(tmp_path) as etcd,
        raftstate.connect(etcd.url, timeout=60) as plain,
        raftstate.connect(etcd.url, timeout=60, keys=keyring()) as store,
        raftstate.connect(etcd.url, timeout=60, keys=False) as raw,
    ):
        fill(plain, "his", BOB, only_old=True)
        his = seen(plain, "his", BOB)
        store._run(managing.init(store._async.encryption))
        store._run(migration.move(store._async, lambda _: None))
        add_without_owner(store, "hers", fill(store, "hers", ANN))
        assert all(seen(store, "hers", ANN).values())
        assert seen(store, "his", BOB) == his
        assert not [row.key for row in raw.scan() for each in HIDDEN if each in row.key + row.value]
        with pytest.raises(raftstate.UnimplementedError, match="an etcd would keep the owner's key"):
            store.forget(ANN)


@needs_etcd
def test_an_empty_etcd_becomes_encrypted_also_if_it_was_used_before(tmp_path):
    with EtcdServer(tmp_path) as etcd, raftstate.connect(etcd.url, timeout=60) as plain:
        plain.put("a", b"1")
        plain.delete("a")
        with raftstate.connect(etcd.url, timeout=60, keys=keyring()) as store:
            assert store._run(managing.init(store._async.encryption)) == "encrypted"


def test_the_rights_in_the_docs_are_enough_and_needed(tmp_path, run, monkeypatch):
    read, make, manage = r"r \x07keys", r"w \x07keys\x00key/", r"rw \x07keys"
    monkeypatch.setenv("RAFTSTATE_KEYS", new_master_key("one"))
    with LocalCluster(tmp_path / "cluster", nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        monkeypatch.setenv("RAFTSTATE_URL", cluster.url)
        token = (cluster.nodes[0].data / "data" / "owner-token").read_text().strip()
        with raftstate.connect(cluster.url, token=token, timeout=60) as root:
            prefix = json.loads(run("keys", "add", "ann", "--json").out)["memory_right"]
            root.set_role("bob", [read])
            monkeypatch.setenv("RAFTSTATE_TOKEN", root.add_user("bob", ["bob"]))
            root.add_user("root", ["admin"])
            for command, rights in (
                ("put k/1 v", [read, "r k/", "w k/"]),
                ("put k/1 v --owner ann", [read, "w k/"]),
                ("put k/1 v --owner new", [read, make, "w k/"]),
                ("memory add ann tea", [read, prefix]),
                ("keys init", [read]),
                ("keys list", [read]),
                ("keys add cy", [read, make]),
                ("keys rotate --to one", [manage]),
                ("keys rewrite", ["rw", "erase"]),
                ("keys forget new --no-sweep", [manage, "erase"]),
                ("keys forget ann", ["rw", "erase"]),
                ("keys init --move", ["rw", "erase"]),
            ):
                for missing in rights:
                    root.set_role("bob", ["status", *(each for each in rights if each != missing)])
                    assert "user bob lacks the right" in run(*command.split()).err, (command, missing)
                root.set_role("bob", rights)
                done = run(*command.split())
                assert done.code == 0, (command, done.err)
