from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from raftstate.config.folder import keep_settings
from raftstate.config.settings import NodeSettings
from raftstate.config.sources import load_settings, mistyped_variables
from raftstate.config.tomlfile import dump_toml
from raftstate.errors import ConfigError
from raftstate.server.app import peer_addresses
from raftstate.server.app.parameters import with_advertised_addresses
from raftstate.server.app.process import reachable
from raftstate.server.app.security import port_security
from raftstate.server.machine.types import Member
from raftstate.server.node.members.member_cache import note_members
from raftstate.server.node.peers.messages import Announce

TOML = """
name = "n1"
data_dir = "data"
[cluster]
cluster_id = 5
[[cluster.members]]
id = 1
name = "n1"
peer_address = "127.0.0.1:7101"
client_address = "127.0.0.1:7001"
[[cluster.members]]
id = 2
name = "n2"
peer_address = "127.0.0.1:7102"
client_address = "127.0.0.1:7002"
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "node.toml"
    path.write_text(TOML)
    return path


def refused(file: Path | None, arguments: dict[str, Any] | None = None) -> ConfigError:
    with pytest.raises(ConfigError) as caught:
        load_settings(file, arguments)
    return caught.value


def test_a_file_alone_is_enough(file: Path) -> None:
    settings = load_settings(file)
    assert (settings.name, settings.node_id, settings.data_path) == ("n1", 1, file.parent / "data")
    assert (settings.client_listener, settings.peer_listener) == ("127.0.0.1:7001", "127.0.0.1:7101")
    assert (settings.cluster.heartbeat_ms, settings.cluster.election_timeout_ms) == (80, 400)
    assert (settings.bootstrap, settings.insecure) == (False, False)


def test_the_default_heartbeat_fits_a_short_election_timeout(file: Path) -> None:
    file.write_text(TOML.replace("cluster_id = 5", "cluster_id = 5\nelection_timeout_ms = 100"))
    assert load_settings(file).cluster.heartbeat_ms == 20


def test_arguments_override_the_environment_and_that_overrides_the_file(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert load_settings(file).log_level == "info"
    file.write_text('log_level = "error"\n' + TOML)
    assert load_settings(file).log_level == "error"
    monkeypatch.setenv("RAFTSTATE_LOG_LEVEL", "warning")
    assert load_settings(file).log_level == "warning"
    assert load_settings(file, {"log_level": "debug"}).log_level == "debug"
    assert load_settings(file, {"log_level": None}).log_level == "warning"


def test_a_variable_for_a_nested_setting_changes_only_that_setting(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTSTATE_CLUSTER__HEARTBEAT_MS", "20")
    cluster = load_settings(file).cluster
    assert (cluster.heartbeat_ms, cluster.cluster_id, len(cluster.members)) == (20, 5, 2)


def test_relative_paths_in_the_environment_start_at_the_current_folder(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    here = file.parent / "here"
    here.mkdir()
    monkeypatch.chdir(here)
    file.write_text('tls = "certs"\nmetrics_token_file = "token"\n' + TOML)
    assert load_settings(file).tls_path == file.parent / "certs"
    monkeypatch.setenv("RAFTSTATE_TLS", "certs/app")
    monkeypatch.setenv("RAFTSTATE_METRICS_TOKEN_FILE", "token")
    settings = load_settings(file)
    assert (settings.tls_path, settings.metrics_token_file) == (here / "certs/app", here / "token")
    with pytest.raises(
        ConfigError, match=r"here/certs/app: No such file .*\. RAFTSTATE_TLS names certs/app$"
    ):
        port_security(settings)
    # `data_dir` is an exception: it starts at the file's folder, so a node finds its data wherever it is
    # started.
    monkeypatch.setenv("RAFTSTATE_DATA_DIR", "elsewhere")
    assert load_settings(file).data_path == file.parent / "elsewhere"


def test_variables_for_other_programs_are_ignored(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTSTATE_URL", "127.0.0.1:1")
    assert load_settings(file).name == "n1"


def test_peer_addresses_override_the_addresses_of_members(file: Path) -> None:
    settings = load_settings(file, {"peer_addresses": {"n2": "127.0.0.1:9"}, "advertise": "example.org:80"})
    assert peer_addresses(settings, ()) == {2: ("127.0.0.1:9",)}
    assert settings.client_address == "example.org:80"


def test_a_node_tries_recorded_addresses_before_those_in_its_settings(file: Path) -> None:
    settings = load_settings(file, {"peer_addresses": {"n4": "127.0.0.1:9"}})
    records = [Member(number, 1, f"n{number}", f"h{number}:2", f"h{number}:1") for number in (1, 2, 3, 4)]
    assert peer_addresses(settings, records) == {
        2: ("h2:2", "127.0.0.1:7102"),
        3: ("h3:2",),
        4: ("127.0.0.1:9",),
    }
    assert peer_addresses(settings, ()) == {2: ("127.0.0.1:7102",)}
    told = {2: Announce("told:2", ""), 3: Announce("h3:2", "told:1"), 4: Announce("told:4", "")}
    assert peer_addresses(settings, records, told) == {
        2: ("h2:2", "told:2", "127.0.0.1:7102"),
        3: ("h3:2",),
        4: ("127.0.0.1:9",),
    }


def test_a_node_advertises_an_address_that_others_can_reach(file: Path) -> None:
    def told(settings: NodeSettings, recorded: str = "") -> str:
        records = [Member(1, 1, "n1", recorded, recorded), Member(2, 1, "n2", "h:2", "h:1")]
        found = with_advertised_addresses(settings, records if recorded else ())
        assert found.own_peer_address.rpartition(":")[0] == found.client_address.rpartition(":")[0]
        return found.client_address

    settings = load_settings(file)
    assert told(settings) == "127.0.0.1:7001"
    assert told(settings, "127.0.0.1:9") == "127.0.0.1:7001"
    assert told(settings, "real:9") == "real:9"  # a loopback default does not replace a real address
    moved = load_settings(file, {"advertise": "127.0.0.1:5", "advertise_peer": "127.0.0.1:6"})
    assert told(moved, "real:9") == "127.0.0.1:5"
    everywhere = load_settings(file, {"advertise": "0.0.0.0:5", "advertise_peer": "[::]:6"})
    assert (told(everywhere), told(everywhere, "real:9")) == ("127.0.0.1:7001", "real:9")

    file.write_text(TOML.replace('"127.0.0.1:7', '"0.0.0.0:7'))
    everywhere = load_settings(file, {"insecure": True})
    assert told(everywhere, "real:9") == "real:9"
    # Members on one machine may have such settings, and can reach each other.
    for recorded in ("", "127.0.0.1:1", "0.0.0.0:1"):
        assert told(everywhere, recorded) == "127.0.0.1:7001"


def test_a_restart_without_options_keeps_the_address_that_the_cluster_knows(
    file: Path, caplog: pytest.LogCaptureFixture
) -> None:
    settings = load_settings(file)
    settings.data_path.mkdir()
    note_members(
        settings.data_path, 5, [Member(1, 1, "n1", "real:2", "real:1"), Member(2, 1, "n2", "h:2", "h:1")]
    )
    found = reachable(settings)
    assert (found.client_address, found.own_peer_address) == ("real:1", "real:2")
    assert found.client_listener == "127.0.0.1:7001"
    assert "start it with --listen HOST:PORT" in caplog.text
    caplog.clear()
    behind_a_proxy = {"advertise": "real:1", "advertise_peer": "real:2"}
    assert reachable(load_settings(file, behind_a_proxy)).client_address == "real:1"
    assert caplog.text == ""


def test_listening_beyond_loopback_needs_insecure(file: Path) -> None:
    for key in ("listen_client", "listen_peer"):
        for address in ("0.0.0.0:7001", "[::]:7001", "10.0.0.1:7001", "example.org:7001"):
            error = refused(file, {key: address})
            assert error.field == key
            assert f"got {address}; allowed: a loopback address" in error.message
            assert "--insecure" in error.message
            load_settings(file, {key: address, "insecure": True})
        for address in ("localhost:1", "127.1.2.3:1", "[::1]:1"):
            load_settings(file, {key: address})


@pytest.mark.parametrize(
    ("before", "after", "key", "got", "allowed"),
    [
        ("cluster_id = 5", "", "cluster.cluster_id", "nothing", "it must be given"),
        ("cluster_id = 5", "cluster_id = 0", "cluster.cluster_id", "0", "greater than or equal to 1"),
        ("cluster_id = 5", "cluster_id = 5\nheart = 1", "cluster.heart", "1", "there is no such setting"),
        ('name = "n1"\ndata', 'name = "n3"\ndata', "name", "n3", "the name of a member (n1, n2)"),
        ('name = "n1"\ndata', 'name = "../n1"\ndata', "name", "'../n1'", "1 to 63 letters, digits, dots"),
        ("id = 2", "id = 1", "cluster.members", "1 more than once", "a different id for each member"),
        (":7102", ":0", "cluster.members.1.peer_address", "'127.0.0.1:0'", "a port from 1 to 65535"),
        (
            "cluster_id = 5",
            "cluster_id = 5\nheartbeat_ms = 90",
            "cluster.election_timeout_ms",
            "400",
            "(450 ms)",
        ),
        (
            "data_dir",
            "peer_addresses = {n9 = 'a'}\ndata_dir",
            "peer_addresses.n9",
            "'a'",
            "host:port",
        ),
        ("data_dir", "datadir", "data_dir", "nothing", "it must be given"),
        (
            "cluster_id = 5",
            "cluster_id = 5\nhistory_retention_s = -1",
            "cluster.history_retention_s",
            "-1",
            "greater than or equal to 0",
        ),
        (
            "cluster_id = 5",
            "cluster_id = 5\nhistory_retention_s = 31622401",
            "cluster.history_retention_s",
            "31622401",
            "less than or equal to 31622400",
        ),
    ],
)
def test_the_error_about_a_wrong_setting_has_file_key_value_and_allowed_values(
    file: Path, before: str, after: str, key: str, got: str, allowed: str
) -> None:
    assert before in TOML
    file.write_text(TOML.replace(before, after, 1))
    error = refused(file)
    assert error.field == key
    assert {**error.detail, "allowed": ""} == {"file": str(file), "key": key, "got": got, "allowed": ""}
    assert allowed in str(error.detail["allowed"])
    assert f"{file}: {key}: got {got}; allowed: " in error.message


def test_the_error_names_the_source_of_a_wrong_setting(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert refused(file, {"log_level": "loud"}).message.startswith("argument: log_level: got 'loud'")
    assert (
        refused(file, {"loglevel": "info"}).message
        == "argument: loglevel: got 'info'; allowed: there is no such setting; did you mean log_level?"
    )
    monkeypatch.setenv("RAFTSTATE_LOG_LEVEL", "loud")
    assert refused(file).message.startswith("environment variable RAFTSTATE_LOG_LEVEL: log_level: got 'loud'")


def test_the_error_lists_the_allowed_words(file: Path) -> None:
    assert refused(file, {"log_level": "loud"}).detail["allowed"] == "debug, info, warning or error"
    assert refused(file, {"log_format": "xml"}).detail["allowed"] == "text or json"
    assert refused(file, {"bootstrap": "perhaps"}).detail["allowed"] == "true or false"


@pytest.mark.parametrize("level", ["DEBUG", " debug ", "Debug\r"])
def test_words_may_have_capitals_and_spaces_around_them(
    file: Path, monkeypatch: pytest.MonkeyPatch, level: str
) -> None:
    monkeypatch.setenv("RAFTSTATE_LOG_LEVEL", level)
    assert load_settings(file).log_level == "debug"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_settings_are_read_in_any_encoding_that_editors_use(file: Path, encoding: str) -> None:
    before = load_settings(file)
    file.write_bytes(f"# größer\n{TOML}".replace("\n", "\r\n").encode(encoding))
    assert load_settings(file) == before
    keep_settings(file, {"advertise": "h:1"})
    assert load_settings(file).advertise == "h:1"
    assert "# größer\n" in file.read_text("utf-8")


def test_a_file_in_an_old_encoding_is_refused_with_the_line(file: Path) -> None:
    file.write_bytes(f'log_level = "info"\n# größer\n{TOML}'.encode("cp1252"))
    assert refused(file).message.endswith(
        "line 2: the file has another encoding, or is damaged; save it as UTF-8"
    )


def test_mistyped_variables_are_found_with_the_probable_name(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("LOG_LEVLE", "HEARTBEAT_MS", "INSECURE", "URL", "CLUSTER__HEARTBEAT_MS", "LOCK_KEY"):
        monkeypatch.setenv(f"RAFTSTATE_{name}", "1")
    for name in ("SERVICE_HOST", "PORT", "PORT_7001_TCP_ADDR"):  # Kubernetes sets these
        monkeypatch.setenv(f"RAFTSTATE_{name}", "1")
    assert mistyped_variables() == {
        "RAFTSTATE_LOG_LEVLE": "RAFTSTATE_LOG_LEVEL",
        "RAFTSTATE_HEARTBEAT_MS": "RAFTSTATE_CLUSTER__HEARTBEAT_MS",
    }


@pytest.mark.parametrize(
    ("before", "after", "told"),
    [
        (
            "data_dir",
            "requiredata = true\ndata_dir",
            "got true; allowed: there is no such setting; did you mean require_data?",
        ),
        (
            "cluster_id = 5",
            "cluster_id = 5\njoin = true",
            "no such setting here: join belongs above the first [table]",
        ),
        ("id = 2", "id = 2\nlisten_client = 'h:1'", "here: listen_client belongs above the first [table]"),
        ("id = 2", "id = 2\nheartbeat_ms = 9", "here: heartbeat_ms belongs directly below [cluster]"),
        ("data_dir", "clusterid = 5\ndata_dir", "did you mean cluster_id, directly below [cluster]?"),
        ("data_dir", "insecure = True\ndata_dir", "Invalid value (at line 3, column 12): 'insecure = True'"),
    ],
)
def test_the_error_about_a_slip_says_what_was_meant(file: Path, before: str, after: str, told: str) -> None:
    assert before in TOML
    file.write_text(TOML.replace(before, after, 1))
    assert refused(file).message.endswith(told)


def test_the_error_about_single_brackets_names_the_double_ones(file: Path) -> None:
    first, _, _ = TOML.replace("[[cluster.members]]", "[cluster.members]").partition(
        "[cluster.members]\nid = 2"
    )
    file.write_text(first)
    assert refused(file).message.endswith("each below [[cluster.members]] in double brackets")


def test_the_error_about_a_variable_of_the_wrong_table_names_the_right_one(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTSTATE_CLUSTER__JOIN", "true")
    assert refused(file).message.endswith("there is no such setting; did you mean RAFTSTATE_JOIN?")


def test_all_wrong_settings_are_reported_together(file: Path) -> None:
    file.write_text("speed = 1\n" + TOML.replace("cluster_id = 5", "cluster_id = -1"))
    assert len(refused(file).message.splitlines()) == 2


def test_an_unreadable_file_is_reported(tmp_path: Path) -> None:
    absent = tmp_path / "absent.toml"
    assert refused(absent).message == f"can't read the configuration file {absent}: No such file or directory"
    broken = tmp_path / "broken.toml"
    broken.write_text("name = \n")
    assert refused(broken).message.startswith(f"{broken} is not valid TOML: ")


def test_dumped_settings_are_loaded_unchanged(file: Path, tmp_path: Path) -> None:
    settings = load_settings(
        file, {"peer_addresses": {"n2": "127.0.0.1:9"}, "data_dir": 'a "quoted" \\ \x7f é'}
    )
    copy = tmp_path / "copy.toml"
    copy.write_text(dump_toml(settings.model_dump(mode="json", exclude={"config_file"})))
    assert load_settings(copy) == settings.model_copy(update={"config_file": copy})


def test_a_cluster_id_has_the_same_digits_in_the_settings_as_in_messages(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert dump_toml({"cluster": {"cluster_id": 0xAB}}) == "[cluster]\ncluster_id = 0x00000000000000ab\n"
    for text, number in (("0x00000000000000ab", 0xAB), ("171", 171), ("1234567890123456", 1234567890123456)):
        monkeypatch.setenv("RAFTSTATE_CLUSTER__CLUSTER_ID", text)
        assert load_settings(file).cluster.cluster_id == number


def test_disk_floors_and_quota_must_be_consistent(file: Path) -> None:
    error = refused(file, {"disk_soft_floor_bytes": 100, "disk_hard_floor_bytes": 101})
    assert (error.field, error.detail["allowed"]) == (
        "disk_hard_floor_bytes",
        "at most disk_soft_floor_bytes (100)",
    )
    error = refused(file, {"quota_bytes": 1 << 40})
    assert (error.field, error.detail["allowed"]) == ("quota_bytes", f"at most state_map_bytes ({64 << 30})")
    settings = load_settings(file, {"disk_soft_floor_bytes": 0, "disk_hard_floor_bytes": 0})
    assert (settings.disk_soft_floor_bytes, settings.quota_bytes) == (0, None)


def test_a_variable_with_invalid_json_is_reported(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTSTATE_PEER_ADDRESSES", "{n1: x}")
    with pytest.raises(ConfigError, match=r'PEER_ADDRESSES.*give a JSON object.*\{"n1"'):
        load_settings(file)


def test_an_empty_variable_counts_as_unset(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("RAFTSTATE_PEER_ADDRESSES", "RAFTSTATE_LOG_LEVEL", "RAFTSTATE_ADVERTISE"):
        monkeypatch.setenv(name, "")
    assert load_settings(file) == load_settings(file)
    assert load_settings(file).log_level == "info"
