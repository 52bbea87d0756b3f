"""A stopped node can be checked and recovered whatever its addresses are, because nothing listens on them."""

from __future__ import annotations

import json
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftstate import connect
from raftstate.admin.doctor import cluster, disk, host
from raftstate.admin.doctor.finding import Finding
from raftstate.admin.offline.check import check
from raftstate.admin.offline.recover import recover
from raftstate.config.folder import settings_alone
from raftstate.config.sources import load_settings
from raftstate.server.app.parameters import with_advertised_addresses
from raftstate.server.node.members.member_cache import noted_members
from raftstate.supervisor import free_ports
from tests.admin.offline.folders import stopped
from tests.support.commands import Run


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return the folder of a stopped node. Its cluster had two other members on other machines, which are
    lost."""
    made = stopped(tmp_path / "node", 5)
    file = made / "node.toml"
    others = "".join(
        f'\n[[cluster.members]]\nid = {id}\nname = "n{id}"\n'
        f'peer_address = "n{id}.example:7101"\nclient_address = "n{id}.example:7001"\n'
        for id in (2, 3)
    )
    file.write_text(file.read_text().replace('"127.0.0.1:', '"10.1.2.3:') + others)
    return made


@pytest.mark.gate
def test_check_and_recover_accept_the_node_s_folder_and_its_data_folder(folder: Path) -> None:
    assert check(folder).findings == check(folder / "data").findings == []
    assert (folder / "data" / "founding").exists()
    assert recover(folder).identity.incarnation == 2
    # The file lists the members that founded the lost cluster. They have no place in the new one.
    assert not (folder / "data" / "founding").exists()
    assert recover(folder / "data").identity.incarnation == 3
    assert '"10.1.2.3:7001"' in (folder / "node.toml").read_text()
    assert "n2.example" not in (folder / "node.toml").read_text()


def test_doctor_accepts_the_node_s_folder_and_its_data_folder(
    folder: Path,
    run: Run,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen: list[object] = []

    def look(what: object, *_: object, **__: object) -> list[Finding]:
        seen.append(what)
        return []

    for part in (host, disk, cluster):
        monkeypatch.setattr(part, "diagnose", look)
    for given in (folder, folder / "data"):
        assert json.loads(run("doctor", "--data", str(given), "--json").out)["checks"] == []
        _, data, members = seen[-3:]
        assert (data, members) == (folder / "data", "10.1.2.3:7001,n2.example:7001,n3.example:7001")


def test_a_recovered_node_keeps_the_address_that_its_cluster_knew(tmp_path: Path) -> None:
    """The address may come from options of `serve`, which need not be given to `recover`."""
    folder = tmp_path / "node"
    settings_alone(folder, {})
    file = folder / "node.toml"
    by_default = file.read_text()
    file.write_text("insecure = true\n" + by_default.replace('"127.0.0.1:', '"10.1.2.3:'))
    stopped(folder, 1)
    file.write_text(by_default)
    recover(folder)
    settings = load_settings(file)
    noted = noted_members(folder / "data", settings.cluster.cluster_id)
    assert with_advertised_addresses(settings, noted).client_address == "10.1.2.3:7001"


@contextmanager
def served(*arguments: str) -> Iterator[str]:
    """Run `raftstate serve`; yield its address for clients."""
    process = subprocess.Popen(
        [sys.executable, "-m", "raftstate", "serve", "--json", *arguments],
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    with process.stdout:
        try:
            yield json.loads(process.stdout.readline())["endpoint"]
        finally:
            process.terminate()
            process.wait(20)


@pytest.mark.gate
@pytest.mark.processes
def test_a_recovered_node_starts_without_new_settings(folder: Path, run: Run) -> None:
    done = run("recover", str(folder), "--accept-loss")
    assert (done.code, "RAFTSTATE_CLUSTER" in done.out.decode()) == (0, False), done
    client, peer = free_ports(2)
    listeners = ("--listen", f"127.0.0.1:{client}", "--peer", f"127.0.0.1:{peer}")
    with served("--data", str(folder), *listeners) as endpoint, connect(endpoint) as client:
        assert client.get("key4") is not None


def test_recover_prints_the_new_settings_if_the_node_has_no_settings_file(folder: Path, run: Run) -> None:
    (folder / "node.toml").unlink()
    done = run("recover", str(folder / "data"), "--accept-loss")
    assert done.code == 0, done.err
    shown = done.out.decode()
    told = dict(line.strip().split("=", 1) for line in shown.splitlines() if "RAFTSTATE_" in line)
    members = json.loads(told["RAFTSTATE_CLUSTER__MEMBERS"].strip("'"))
    assert [(member["name"], member["incarnation"]) for member in members] == [("n1", 2)]
    file = shown[shown.index("[cluster]") : shown.index("If its settings come from")]
    assert tomllib.loads(file)["cluster"] == {
        "cluster_id": int(told["RAFTSTATE_CLUSTER__CLUSTER_ID"], 16),
        "members": members,
    }
