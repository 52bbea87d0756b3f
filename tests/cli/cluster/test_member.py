"""Tests `raftstate member`: its requests, its output and the folders that it writes."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest

from raftstate.cli.run.serve import options_to_save, settings_for
from raftstate.config.folder import keep_settings
from raftstate.errors import (
    ConfigError,
    FailedPreconditionError,
    IndefiniteError,
    InvalidArgumentError,
    NoLeaderError,
)
from tests.cli.fake_client import FakeClient
from tests.support.commands import Run


def test_list_shows_roles_and_lag(run: Run, client: FakeClient) -> None:
    code, out, err = run("member", "list")
    assert (code, err) == (0, "")
    assert [line.split() for line in out.decode().splitlines()] == [
        ["id", "name", "role", "incarnation", "clients", "peers", "behind", "state"],
        ["1", "n1", "leader", "1", "h1:7001", "h1:7101", "0"],
        ["2", "n2", "voter", "1", "h2:7001", "h2:7101", "10", "ok"],
        ["3", "n3", "learner", "1", "h3:7001", "h3:7101", "?", "no", "answer"],
    ]


def test_members_as_json(run: Run, client: FakeClient) -> None:
    listed = json.loads(run("member", "list", "--json").out)
    assert (listed["leader_id"], listed["commit_index"]) == (1, 100)
    assert listed["members"][1] == {
        "id": 2,
        "name": "n2",
        "peer_address": "h2:7101",
        "client_address": "h2:7001",
        "incarnation": 1,
        "learner": False,
        "promote": False,
        "role": "voter",
        "match_index": 90,
        "lag": 10,
        "state": "replicate",
        "heard": True,
    }


def test_an_added_node_can_be_started_from_the_folder_that_was_written(
    run: Run, client: FakeClient, tmp_path: Path
) -> None:
    out = tmp_path / "n 4"
    code, said, err = run("member", "add", "n4", "--address", "127.0.0.1:7004", "--out", str(out))
    assert (code, err) == (0, "")
    assert said.decode() == (
        f"n4 is node 4 of the cluster, a learner until it has caught up. Start it with: "
        f"raftstate serve --data '{out}'\n"
    )
    assert client.calls == [("n4", "127.0.0.1:7104", "127.0.0.1:7004", False)]
    settings = settings_for(None, out, {})
    assert (settings.name, settings.node_id, settings.member.incarnation) == ("n4", 4, 1)
    assert (settings.join, settings.bootstrap, settings.data_path) == (True, True, out / "data")
    assert (settings.client_listener, settings.peer_listener) == ("127.0.0.1:7004", "127.0.0.1:7104")
    cluster = settings.cluster
    assert (cluster.cluster_id, cluster.heartbeat_ms, cluster.election_timeout_ms) == (77, 20, 500)
    assert [member.name for member in cluster.members] == ["n1", "n2", "n3", "n4"]


FILE = """# n1's
name = "n1"
data_dir = "/srv/data"
bootstrap = true
require_data = true
insecure = true
listen_client = "10.0.0.1:7001"
listen_metrics = "0.0.0.0:9100"
[cluster]
cluster_id = 77
[[cluster.members]]
id = 1
name = "n1"
client_address = "h1:7001"
peer_address = "h1:7101"
"""


def test_a_node_that_is_added_with_a_member_s_file_gets_a_complete_file_of_its_own(
    run: Run, client: FakeClient, tmp_path: Path
) -> None:
    file, out = tmp_path / "node.toml", tmp_path / "n4"
    file.write_text(FILE)
    add = ("member", "add", "n4", "--address", "h4:7001", "--config", str(file))
    assert "--config needs --out DIR" in run(*add).err
    assert client.calls == []
    said = run(*add, "--out", str(out)).out.decode()
    assert f". Copy {out}/node.toml to h4 as {file}, and start it there with: raftstate serve" in said
    file.write_text((out / "node.toml").read_text())
    settings = settings_for(file, None, {})
    assert (settings.name, settings.join, settings.bootstrap, settings.require_data) == (
        "n4",
        True,
        True,
        True,
    )
    assert (str(settings.data_path), settings.client_listener) == ("/srv/data", "h4:7001")
    assert settings.listen_metrics == "0.0.0.0:9100"
    assert [member.name for member in settings.cluster.members] == ["n1", "n2", "n3", "n4"]


def test_a_node_on_the_same_machine_is_not_to_take_the_settings_file_of_the_other(
    run: Run, client: FakeClient, tmp_path: Path
) -> None:
    file, out = tmp_path / "node.toml", tmp_path / "n4"
    file.write_text(FILE)
    add = ("member", "add", "n4", "--address", "127.0.0.1:7004", "--config", str(file), "--out", str(out))
    said = run(*add).out.decode()
    assert f"in {out}/node.toml, give it a `data_dir` of its own. Then start it with: " in said
    assert said.endswith(f" serve --config {out}/node.toml\n")


@pytest.mark.parametrize("command", [["add", "n4", "--address", "h4:7004"], ["replace", "n2"]])
def test_the_printed_command_allows_connections_from_other_machines(
    run: Run, client: FakeClient, tmp_path: Path, command: list[str]
) -> None:
    out = tmp_path / "n"
    code, said, err = run("member", *command, "--out", str(out))
    assert (code, err) == (0, "")
    printed = said.decode().strip().partition("Start it with: raftstate serve ")[2].split()
    assert printed == ["--data", str(out), "--insecure"]
    with pytest.raises(ConfigError, match="--insecure"):
        settings_for(None, out, {})
    first = settings_for(None, out, {"insecure": True})
    keep_settings(out / "node.toml", options_to_save({"insecure": True}, first))
    assert settings_for(None, out, {}).client_listener == first.client_listener


def test_for_a_cluster_with_tls_the_printed_command_has_certificates(
    run: Run, client: FakeClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    add = ("member", "add", "n4", "--address", "h4:7004", "--out", str(tmp_path / "n4"))
    start = f"raftstate serve --data {tmp_path / 'n4'} --tls certs/n4"
    assert json.loads(run(*add, "--json", "--url", "h1:7001?tls=certs/app").out)["start"] == start
    monkeypatch.setenv("RAFTSTATE_TLS", "certs/app")
    said = run(*add).out.decode()
    assert f"{start}\nFirst issue its certificates: raftstate certs issue n4 --host h4\n" in said
    assert said.endswith("load balancer, add a --host for it.\n")


def test_members_that_a_new_machine_can_not_reach_are_named(
    run: Run, client: FakeClient, tmp_path: Path
) -> None:
    first, *others = client.member_records
    client.member_records = (msgspec.structs.replace(first, peer_address="127.0.0.1:7101"), *others)
    add = ("member", "add", "n4", "--address")
    assert "can't reach n1 (127.0.0.1:7101). Restart it with" in run(*add, "h4:7", "--out", str(tmp_path)).err
    assert run(*add, "127.0.0.1:7", "--out", str(tmp_path)).err == ""


def test_add_passes_learner_and_peer_address_to_the_cluster(run: Run, client: FakeClient) -> None:
    said = run("member", "add", "n4", "--address", "[::1]:5", "--learner").out.decode()
    assert "a learner. Its settings are not written yet. Write them with: raftstate member add" in said
    assert said.endswith(" --out ./n4\n")
    run("member", "add", "n4", "--address", "h:5", "--peer-address", "h:9")
    assert client.calls == [("n4", "[::1]:105", "[::1]:5", True), ("n4", "h:9", "h:5", False)]


def test_an_added_node_as_json(run: Run, client: FakeClient) -> None:
    added = json.loads(run("member", "add", "n4", "--address", "h:5", "--json").out)
    assert (added["member"]["id"], added["cluster_id"], added["already"]) == (4, "000000000000004d", False)
    assert (len(added["members"]), added["start"]) == (4, None)


def test_a_folder_with_data_is_refused_before_the_cluster_is_changed(
    run: Run, client: FakeClient, tmp_path: Path
) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "identity").write_text("")
    for command in (("add", "n4", "--address", "h:5"), ("replace", "n2")):
        code, _, err = run("member", *command, "--out", str(tmp_path))
        assert code == 1
        assert "already holds a node's data" in err
    assert client.calls == []


def test_a_refused_request_leaves_no_folder(run: Run, client: FakeClient, tmp_path: Path) -> None:
    client.failure = FailedPreconditionError("n4 is a member already")
    (tmp_path / "mine").mkdir()
    for name in ("new", "mine"):
        assert run("member", "add", "n4", "--address", "h:5", "--out", str(tmp_path / name)).code == 1
    assert list(tmp_path.iterdir()) == [tmp_path / "mine"]


def test_a_replaced_node_can_start_empty_in_its_old_folder(
    run: Run, client: FakeClient, tmp_path: Path
) -> None:
    run("member", "replace", "n2", "--out", str(tmp_path))
    (tmp_path / "new").unlink()  # as if the node was started, and has lost its data again
    assert not settings_for(None, tmp_path, {"insecure": True}).bootstrap
    code, said, _ = run("member", "replace", "n2", "--address", "h9:1", "--out", str(tmp_path))
    assert code == 0
    assert said.startswith(b"n2 will rejoin as node 2, with empty data. Start it with: raftstate serve")
    assert client.calls[-1] == ("n2", None, "h9:1")
    settings = settings_for(None, tmp_path, {"insecure": True})
    assert (settings.member.incarnation, settings.join, settings.bootstrap) == (2, True, True)


@pytest.mark.parametrize(
    ("addresses", "warns"),
    [
        (["--address", "h9:7001"], True),
        (["--address", "h9:7001", "--peer-address", "h2:7101"], False),
        (["--address", "h2:8001"], False),
        ([], False),
    ],
)
def test_a_move_to_another_host_warns_if_the_peer_address_stays(
    run: Run, client: FakeClient, addresses: list[str], warns: bool
) -> None:
    code, _, err = run("member", "replace", "n2", *addresses)
    assert (code, "still look for n2 at h2:7101" in err) == (0, warns)


def test_promote_and_remove_print_the_remaining_members(run: Run, client: FakeClient) -> None:
    assert run("member", "promote", "n3").out == b"n3 votes; members are n1, n2, n3\n"
    assert run("member", "remove", "n2", "n3").out == b"n2, n3 are no members any more; members are n1\n"
    assert run("member", "remove", "n2").out == b"n2 is no member any more; members are n1, n3\n"
    assert client.calls == ["n3", ["n2", "n3"], ["n2"]]
    left = json.loads(run("member", "remove", "n2", "--json").out)
    assert [member["name"] for member in left["members"]] == ["n1", "n3"]


@pytest.mark.parametrize(
    ("failure", "code"),
    [
        (FailedPreconditionError("no quorum"), 1),
        (InvalidArgumentError("no such member"), 2),
        (IndefiniteError("lost"), 3),
        (NoLeaderError("nobody"), 4),
    ],
)
def test_each_error_has_its_exit_code(run: Run, client: FakeClient, failure: Exception, code: int) -> None:
    client.failure = failure
    for command in (
        ("list",),
        ("promote", "n3"),
        ("remove", "n3"),
        ("replace", "n3"),
        ("add", "n4", "--address", "h:1"),
    ):
        assert run("member", *command) == (code, b"", f"raftstate: {failure}\n")


@pytest.mark.gate
def test_the_help_lists_all_member_commands(run: Run, client: FakeClient) -> None:
    code, out, _ = run("member", "--help")
    assert code == 0
    for name in ("list", "add", "promote", "remove", "replace"):
        assert name in out.decode()
    assert run("member", "add", "n4").code == 2


@pytest.mark.parametrize("command", [["add", "n4", "--address", "127.0.0.1:7004"], ["replace", "n2"]])
def test_an_unwritable_folder_is_refused_before_the_cluster_is_changed(
    run: Run, client: FakeClient, tmp_path: Path, command: list[str]
) -> None:
    (tmp_path / "file").touch()
    code, _, err = run("member", *command, "--out", str(tmp_path / "file" / "n4"))
    assert code == 1
    assert "The cluster was not changed" in err
    assert client.calls == []


@pytest.mark.gate
def test_every_command_is_named_in_the_help(run: Run) -> None:
    shown = run("--help").out.decode()
    assert all(f" {name} " in shown for name in ("member", "lease", "check", "recover", "erase", "doctor"))


def test_for_another_machine_the_output_says_to_copy_the_folder_there(
    run: Run, client: FakeClient, tmp_path: Path
) -> None:
    out = tmp_path / "n4"  # the address below is reserved for documentation; nothing is sent to it
    said = run("member", "add", "n4", "--address", "203.0.113.4:7001", "--out", str(out)).out.decode()
    there = f"Copy {out} to 203.0.113.4, and start it there with: raftstate serve --data {out} --insecure\n"
    assert said.endswith(there)
