"""Backups of users, and the closed clusters that are restored from them."""

from __future__ import annotations

import base64
import json
from pathlib import Path

import pytest

from raftstate._connect import connect
from raftstate.admin.backup.catalog import Catalog
from raftstate.admin.backup.locations import Files
from raftstate.admin.backup.opening import open_location
from raftstate.admin.backup.reader import select
from raftstate.admin.backup.writer import begin_backup
from raftstate.admin.offline.check import check
from raftstate.admin.offline.restore import restore
from raftstate.client import AsyncClient
from raftstate.client.api.users import token_hash
from raftstate.config.settings import ClusterConfig, MemberConfig
from raftstate.errors import PermissionDeniedError
from raftstate.protocol.wrapped_keys import PREFIX
from raftstate.supervisor import LocalCluster, free_ports
from tests.admin.backup import sites
from tests.admin.backup.conftest import take
from tests.admin.backup.sites import Closed, done, read_job, serving
from tests.support.commands import Run
from tests.support.waiting import until

closed = sites.closed


@pytest.mark.gate
def test_a_restored_node_has_the_same_users_rights_and_tokens(closed: Closed) -> None:
    old, new = closed.tokens["bob"], closed.owner.rotate_token("bob", keep=True)
    assert "raftstate:" not in closed.back_up()
    assert "It is closed, and has 4 users" in closed.restore("--port", 0)
    assert check(closed.folder / "new", lambda what: None).findings == []
    [listed] = closed.folder.glob("backup/*/chain-*.json")
    saved_hash = base64.b64encode(token_hash(new)).decode()
    assert (saved_hash in listed.read_text(), new in listed.read_text()) == (True, False)
    assert not listed.stat().st_mode & 0o007
    with serving(closed.folder / "new") as (owner, address):
        found = [read_job(address, token) for token in (None, saved_hash, old, new)]
        assert found == [None, None, b"first", b"first"]
        assert owner.users() == closed.owner.users()
        with connect(address, token=new) as bob, pytest.raises(PermissionDeniedError):
            bob.put("other", b"")


@pytest.mark.gate
@pytest.mark.parametrize("options", [(), ("--full", "--keep", 1)])
def test_a_later_run_saves_a_revocation(closed: Closed, options: tuple) -> None:
    closed.back_up()
    new = closed.owner.rotate_token("bob")
    closed.back_up(*options)
    assert json.loads(closed.restore("--port", 0, "--json"))["users"] == 4
    with serving(closed.folder / "new") as (_, address):
        assert [read_job(address, token) for token in (closed.tokens["bob"], new)] == [None, b"first"]


@pytest.mark.slow
@pytest.mark.processes
def test_each_of_three_restored_nodes_is_closed(closed: Closed) -> None:
    closed.back_up()
    ports = free_ports(6)
    members = tuple(
        MemberConfig(
            id=id,
            name=f"n{id}",
            client_address=f"127.0.0.1:{ports.pop()}",
            peer_address=f"127.0.0.1:{ports.pop()}",
        )
        for id in (1, 2, 3)
    )
    catalog = Catalog(open_location(str(closed.folder / "backup")))
    config = ClusterConfig(cluster_id=7, members=members)
    restore(catalog, select(catalog), closed.folder / "new", config, is_beside=True)
    with LocalCluster(closed.folder / "new") as cluster:
        assert [read_job(address, None) for address in cluster.endpoints] == [None] * 3
        with connect(cluster.url, token=closed.tokens["ann"], timeout=60) as ann:
            until(lambda: not any(member.learner for member in ann.members()))
        cluster.kill("n1")
        assert [read_job(cluster.url, token) for token in (None, closed.tokens["bob"])] == [None, b"first"]


@pytest.mark.gate
def test_an_earlier_time_has_its_own_data_and_the_newest_users(closed: Closed) -> None:
    closed.back_up("--open")
    catalog = Catalog(open_location(str(closed.folder / "backup")))
    [first] = catalog.chains()
    assert (first.format_version, first.users) == (1, None)
    closed.back_up("--full", "--open")
    closed.owner.put("jobs/1", b"second")
    new = closed.owner.rotate_token("bob")
    closed.back_up()
    assert [chain.format_version for chain in catalog.chains()] == [1, 3]
    assert select(catalog, time_ms=first.base_time_ms).users == catalog.chains()[-1].users
    closed.restore("--port", 0, "--revision", first.last)
    with serving(closed.folder / "new") as (_, address):
        assert [read_job(address, each) for each in (None, closed.tokens["bob"], new)] == [
            None,
            None,
            b"first",
        ]


@pytest.mark.gate
def test_the_right_to_all_keys_saves_no_hashes_and_restores_a_closed_cluster(closed: Closed) -> None:
    for _ in range(2):
        assert "needs the right `backup`" in closed.back_up(user="app")
    assert "It is closed, and the backup lacks its users" in closed.restore("--port", 0)
    with serving(closed.folder / "new") as (owner, address):
        assert [read_job(address, token) for token in (None, closed.tokens["ann"])] == [None, None]
        assert read_job(address, owner.add_user("eve", ["admin"])) == b"first"


@pytest.mark.gate
def test_a_location_with_users_refuses_a_backup_that_would_lose_them(closed: Closed) -> None:
    closed.back_up()
    assert "needs the right `backup`" in closed.back_up(user="app", code=1)
    assert "leave out --open" in closed.back_up("--open", code=1)
    assert "It is closed, and has 4 users" in closed.restore("--port", 0)


@pytest.mark.gate
def test_a_cluster_that_was_opened_does_not_replace_the_saved_users(closed: Closed) -> None:
    closed.back_up()
    closed.owner.remove_user("ann", last=True)
    closed.back_up("--full", "--keep", 1)
    assert "It is closed, and has 4 users" in closed.restore("--port", 0)


@pytest.mark.gate
def test_a_copy_into_another_store_says_that_it_has_no_users(closed: Closed) -> None:
    closed.back_up()
    command = (
        "restore",
        closed.folder / "backup",
        "--into",
        f"sqlite:///{closed.folder}/copy.db",
        "--prefix",
    )
    assert "leaves out the backup's users" in done(closed.run(*command, ""))
    assert "users" not in done(closed.run(*command, "jobs/"))


@pytest.mark.gate
@pytest.mark.parametrize("scheme", ["embedded:", "sqlite:///"])
def test_a_store_without_users_is_restored_open(run: Run, tmp_path: Path, scheme: str) -> None:
    with connect(url := f"{scheme}{tmp_path}/store") as store:
        store.put("a", b"")
    assert "raftstate:" not in done(run("backup", tmp_path / "backup", "--url", url, "--with-users"))
    assert "It has no users" in done(run("restore", tmp_path / "backup", tmp_path / "new", "--port", 0))


async def test_a_service_saves_the_users_of_a_cluster_that_is_closed_while_it_runs(
    client: AsyncClient, files: Files
) -> None:
    async with begin_backup(client, files) as backup:
        chain = await backup.take()
        assert chain.users is None
        await client.add_user("ann", ["admin"])
        await backup.follow(chain, for_s=0, store_s=0)
    assert list(select(Catalog(files)).users.users) == ["ann"]


@pytest.mark.parametrize("is_idle", [True, False])
async def test_a_service_saves_changed_users_between_its_backups(
    client: AsyncClient, files: Files, is_idle: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.add_user("ann", ["admin"])
    monkeypatch.setattr("raftstate.admin.backup.pending.PendingChanges.has_news", lambda *_: not is_idle)
    async with begin_backup(client, files) as backup:
        chain = await backup.take()
        token = await client.rotate_token("ann")
        chain = await backup.follow(chain, for_s=0, store_s=0)
        assert select(Catalog(files)).users.users["ann"].token_hashes == [token_hash(token)]
        is_idle = True
        monkeypatch.setattr(files, "write", lambda path, content: pytest.fail(f"{path} has not changed"))
        await backup.follow(chain, for_s=0, store_s=0)


async def test_a_chain_with_users_and_encryption_keys_has_the_newer_format(
    client: AsyncClient, files: Files
) -> None:
    await client.add_user("ann", ["admin"])
    async with begin_backup(client, files) as backup:
        await backup.take()
    await client.put(PREFIX + b"ann", b"wrapped")
    await take(client, files)
    found = select(Catalog(files))
    assert (found.chain.format_version, len(found.keys.records), list(found.users.users)) == (3, 1, ["ann"])
