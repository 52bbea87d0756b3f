from __future__ import annotations

import json
from pathlib import Path

import pytest

from raftstate.cli.run.serve import move_other_listener, options_to_save, settings_for
from raftstate.config.folder import data_made, keep_settings
from raftstate.config.settings import MemberConfig, NodeSettings
from raftstate.errors import ConfigError, FailedPreconditionError
from raftstate.server.app.stores import open_directory

MEMBERS = [
    MemberConfig(id=n, name=f"n{n}", client_address=f"127.0.0.1:{n}", peer_address=f"127.0.0.1:{n + 10}")
    for n in (1, 2, 3)
]


@pytest.fixture
def in_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Set environment variables that define a cluster, and make this its node n2."""
    members = json.dumps([member.model_dump() for member in MEMBERS])
    monkeypatch.setenv("RAFTSTATE_NAME", "n2")
    monkeypatch.setenv("RAFTSTATE_CLUSTER__CLUSTER_ID", "5")
    monkeypatch.setenv("RAFTSTATE_CLUSTER__MEMBERS", members)


def start(folder: Path, **options: object) -> NodeSettings:
    """Return the settings of `serve --data FOLDER`, and store those that it keeps for the next start."""
    settings = settings_for(None, folder, options)
    assert settings.config_file is not None
    keep_settings(settings.config_file, options_to_save(options, settings))
    return settings


def places(settings: NodeSettings) -> tuple[str, str, str, str]:
    return (
        settings.client_listener,
        settings.client_address,
        settings.peer_listener,
        settings.own_peer_address,
    )


def test_an_empty_directory_gets_a_new_cluster_of_one_node(tmp_path: Path) -> None:
    made = settings_for(None, tmp_path / "d", {})
    assert (made.name, made.data_path, made.bootstrap) == ("n1", tmp_path / "d" / "data", True)
    assert made.client_listener == "127.0.0.1:7001"
    again = settings_for(None, tmp_path / "d", {})
    assert (again.cluster, again.bootstrap) == (made.cluster, True)  # the data directory does not exist yet
    data_made(again)
    assert not settings_for(None, tmp_path / "d", {}).bootstrap


def test_data_without_settings_never_get_a_new_identity(tmp_path: Path) -> None:
    settings_for(None, tmp_path, {})
    (tmp_path / "data").mkdir()
    (tmp_path / "node.toml").unlink()
    with pytest.raises(ConfigError, match=r"holds a node's data but no node\.toml"):
        settings_for(None, tmp_path, {})


def test_a_directory_with_other_files_is_refused(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").write_text("mine")
    with pytest.raises(FailedPreconditionError, match=r"is not empty \(thesis\.txt\)"):
        settings_for(None, tmp_path, {})
    assert [path.name for path in tmp_path.iterdir()] == ["thesis.txt"]


def test_config_and_data_together_override_the_directory_in_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings_for(None, tmp_path / "d", {})
    monkeypatch.chdir(tmp_path)
    found = settings_for(tmp_path / "d" / "node.toml", Path("elsewhere"), {"advertise": "example.org:80"})
    assert (found.data_path, found.client_address) == (tmp_path / "elsewhere", "example.org:80")
    assert settings_for(tmp_path / "d" / "node.toml", None, {}).data_path == tmp_path / "d" / "data"


def test_serve_needs_config_or_data() -> None:
    with pytest.raises(ConfigError, match="--config FILE or --data DIR"):
        settings_for(None, None, {})


def test_the_advertised_address_is_the_listening_one_unless_it_is_set(tmp_path: Path) -> None:
    def told(**given: str) -> tuple[str, str, str, str]:
        return places(settings_for(None, tmp_path, {**given, "insecure": True}))

    assert told() == ("127.0.0.1:7001", "127.0.0.1:7001", "127.0.0.1:7101", "127.0.0.1:7101")
    assert told(listen_client="h:1", listen_peer="h:2") == ("h:1", "h:1", "h:2", "h:2")
    assert told(listen_client="0.0.0.0:1", listen_peer="[::]:2") == (
        "0.0.0.0:1",
        "127.0.0.1:7001",
        "[::]:2",
        "127.0.0.1:7101",
    )
    assert told(listen_client="0.0.0.0:1", advertise="a:1", listen_peer="[::]:2", advertise_peer="a:2") == (
        "0.0.0.0:1",
        "a:1",
        "[::]:2",
        "a:2",
    )
    file = tmp_path / "node.toml"
    file.write_text('advertise = "public:1"\n' + file.read_text())
    assert told(listen_client="h:1")[:2] == ("h:1", "public:1")


def test_a_restart_without_options_keeps_the_addresses_of_the_first_start(tmp_path: Path) -> None:
    first = start(tmp_path / "a", listen_client="h:1", listen_peer="h:2", insecure=True, bootstrap=True)
    assert places(first) == ("h:1", "h:1", "h:2", "h:2")
    assert places(start(tmp_path / "a")) == places(first)
    first = start(
        tmp_path / "b",
        listen_client="0.0.0.0:1",
        advertise="a:9",
        advertise_peer="a:8",
        insecure=True,
        bootstrap=True,
    )
    assert places(first) == ("0.0.0.0:1", "a:9", "127.0.0.1:7101", "a:8")
    assert places(start(tmp_path / "b")) == places(first)


def test_the_last_given_addresses_are_kept_and_the_environment_overrides_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start(tmp_path, listen_client="127.0.0.1:1", listen_peer="127.0.0.1:2")
    start(tmp_path, listen_client="127.0.0.1:3")
    assert places(start(tmp_path)) == ("127.0.0.1:3", "127.0.0.1:3", "127.0.0.1:2", "127.0.0.1:2")
    # The advertised address came from the listening one, so both change together.
    moved = start(tmp_path, listen_client="127.0.0.1:4")
    assert places(moved)[:2] == ("127.0.0.1:4", "127.0.0.1:4")
    start(tmp_path, advertise="public:1")
    assert places(start(tmp_path, listen_client="127.0.0.1:5"))[:2] == ("127.0.0.1:5", "public:1")
    monkeypatch.setenv("RAFTSTATE_LISTEN_CLIENT", "127.0.0.1:6")
    assert places(start(tmp_path))[:2] == ("127.0.0.1:6", "public:1")


def test_insecure_is_kept_only_with_an_address_that_needs_it(tmp_path: Path) -> None:
    start(tmp_path / "a", insecure=True)
    assert not start(tmp_path / "a").insecure
    start(tmp_path / "b", listen_client="h:1", insecure=True, bootstrap=True)
    assert start(tmp_path / "b").insecure


def test_other_lines_of_the_settings_file_are_kept(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    start(tmp_path)
    rest = file.read_text()
    file.write_text('# mine\nlog_level = "error"\n  listen_client="127.0.0.1:1" # old\n' + rest)
    start(tmp_path, listen_client="127.0.0.1:2")
    before = '# mine\nlog_level = "error"\n  listen_client="127.0.0.1:2" # old\n'
    assert file.read_text().replace('advertise = "127.0.0.1:2"\n', "") == before + rest
    assert start(tmp_path).advertise == "127.0.0.1:2"
    file.write_text('"advertise" = "h:1"\n' + rest)
    start(tmp_path, advertise="h:2")
    assert file.read_text() == '"advertise" = "h:2"\n' + rest
    # As if somebody edits the file while the node wants to write it. That may be hours after the node's
    # start.
    file.write_text("advertise = ")
    with pytest.raises(ConfigError, match=r"can't change advertise in .*: Invalid value"):
        keep_settings(file, {"advertise": "h:2"})


def test_a_refused_start_creates_no_files(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"argument: listen_client: got 10\.0\.0\.1:1; .*--insecure"):
        settings_for(None, tmp_path / "d", {"listen_client": "10.0.0.1:1"})
    with pytest.raises(ConfigError, match="argument: listen_client: got 'nowhere'"):
        settings_for(None, tmp_path / "d", {"listen_client": "nowhere"})
    assert list(tmp_path.iterdir()) == []


@pytest.mark.usefixtures("in_environment")
def test_a_cluster_defined_by_the_environment_needs_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = settings_for(None, tmp_path / "d", {})
    assert (found.name, found.cluster.cluster_id, found.cluster.members) == ("n2", 5, tuple(MEMBERS))
    assert (found.data_path, found.bootstrap) == (tmp_path / "d" / "data", True)
    assert list(tmp_path.iterdir()) == []
    # If the folder itself has the data, as with a `data_dir` in earlier settings, it is used.
    (tmp_path / "d").mkdir()
    (tmp_path / "d" / "identity").touch()
    assert settings_for(None, tmp_path / "d", {}).data_path == tmp_path / "d"
    monkeypatch.setenv("RAFTSTATE_DATA_DIR", str(tmp_path / "elsewhere"))
    assert settings_for(None, tmp_path / "d", {}).data_path == tmp_path / "elsewhere"
    # Without a name, the node gets the default name, which is that of the first member.
    monkeypatch.delenv("RAFTSTATE_NAME")
    assert settings_for(None, tmp_path / "d", {}).name == "n1"


def test_the_environment_s_cluster_overrides_the_settings_of_a_cluster_of_one(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """The file stays as it is."""
    settings_for(None, tmp_path, {})
    written = (tmp_path / "node.toml").read_text()
    request.getfixturevalue("in_environment")
    found = settings_for(None, tmp_path, {})
    assert (found.name, found.cluster.cluster_id, found.data_path) == ("n2", 5, tmp_path / "data")
    assert (tmp_path / "node.toml").read_text() == written


def test_an_environment_without_a_cluster_id_configures_the_new_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTSTATE_CLUSTER__HEARTBEAT_MS", "20")
    monkeypatch.setenv("RAFTSTATE_CLUSTER__MEMBERS", json.dumps([MEMBERS[0].model_dump()]))
    found = settings_for(None, tmp_path, {})
    assert (found.cluster.heartbeat_ms, found.client_listener) == (20, "127.0.0.1:1")
    assert settings_for(None, tmp_path, {}).cluster == found.cluster  # the random cluster id was stored


@pytest.mark.case(91)
@pytest.mark.parametrize("environment", [True, False])
def test_require_data_never_creates_the_node_s_directory(
    tmp_path: Path, request: pytest.FixtureRequest, environment: bool
) -> None:
    if environment:
        request.getfixturevalue("in_environment")
    folder = tmp_path / "mount" / "node"
    with pytest.raises(FailedPreconditionError, match=f"install -d .* -m 0700 {folder}`.* below the mount"):
        settings_for(None, folder, {"require_data": True})
    assert list(tmp_path.iterdir()) == []
    folder.mkdir(parents=True)
    settings = settings_for(None, folder, {"require_data": True})
    open_directory(settings).close()
    assert (folder / "data" / "identity").exists()
    # The disk is unmounted while the node runs, and the node restarts in the same process.
    folder.rename(tmp_path / "unmounted")
    with pytest.raises(FailedPreconditionError, match="may not be mounted"):
        open_directory(settings)
    assert not folder.exists()


@pytest.mark.parametrize("environment", [True, False])
@pytest.mark.parametrize("listener", ["listen_client", "listen_peer"])
def test_beyond_loopback_a_missing_directory_needs_bootstrap(
    tmp_path: Path, request: pytest.FixtureRequest, environment: bool, listener: str
) -> None:
    if environment:
        request.getfixturevalue("in_environment")
    usual = {listener: "0.0.0.0:7009", "insecure": True}
    with pytest.raises(FailedPreconditionError, match=r"may not be mounted.* --bootstrap"):
        settings_for(None, tmp_path / "missing", usual)
    assert list(tmp_path.iterdir()) == []
    (tmp_path / "made").mkdir()
    assert settings_for(None, tmp_path / "made", usual).bootstrap
    assert settings_for(None, tmp_path / "missing", {**usual, "bootstrap": True}).bootstrap


def test_a_single_node_takes_no_bootstrap_from_its_file(tmp_path: Path) -> None:
    settings_for(None, tmp_path, {})
    (tmp_path / "new").unlink()
    keep_settings(file := tmp_path / "node.toml", {"bootstrap": True})
    with pytest.raises(FailedPreconditionError, match="a single node doesn't take it from its file"):
        open_directory(settings_for(file, None, {"bootstrap": None}))
    open_directory(settings_for(file, None, {"bootstrap": True})).close()
    open_directory(settings_for(file, None, {})).close()


def test_require_data_never_creates_a_separate_data_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTSTATE_REQUIRE_DATA", "true")
    disk = tmp_path / "mount" / "node"
    monkeypatch.setenv("RAFTSTATE_DATA_DIR", str(disk))
    (tmp_path / "d").mkdir()
    with pytest.raises(FailedPreconditionError, match=f"no directory {disk}"):
        settings_for(None, tmp_path / "d", {})
    assert list((tmp_path / "d").iterdir()) == []
    disk.mkdir(parents=True)
    settings_for(None, tmp_path / "d", {})
    disk.rmdir()
    with pytest.raises(FailedPreconditionError, match=f"no directory {disk}"):
        open_directory(settings_for(tmp_path / "d" / "node.toml", None, {}))
    assert not disk.exists()


def test_a_new_node_is_recognised_with_config_as_well(tmp_path: Path) -> None:
    settings_for(None, tmp_path, {})
    assert settings_for(tmp_path / "node.toml", None, {}).bootstrap
    (tmp_path / "new").unlink()
    assert not settings_for(tmp_path / "node.toml", None, {}).bootstrap


def test_a_stored_address_that_the_machine_no_longer_has_is_replaced() -> None:
    elsewhere = "203.0.113.1:7101"  # reserved for documentation; nothing is sent to it

    def moved(given: str, kept_peer: str) -> dict[str, object]:
        member = MemberConfig(id=1, name="n1", client_address=given, peer_address=kept_peer)
        settings = NodeSettings(
            name="n1", cluster={"cluster_id": 5, "members": (member,)}, data_dir="d", insecure=True
        )
        return move_other_listener({"listen_client": given}, settings)

    assert moved("127.0.0.1:7001", elsewhere) == {"listen_peer": "127.0.0.1:7101"}
    assert moved("127.0.0.1:7001", "127.0.0.1:7101") == {}
