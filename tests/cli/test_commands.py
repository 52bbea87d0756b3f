from __future__ import annotations

import io
import json
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

import raftstate
from raftstate.cli.app import TASKS
from raftstate.client import NodeStatus
from raftstate.errors import (
    ConfigError,
    DeadlineError,
    FailedPreconditionError,
    IndefiniteError,
    InvalidArgumentError,
    NoLeaderError,
    RaftstateError,
)
from raftstate.protocol.limits import VALUE_BYTES_MAX
from raftstate.protocol.types import MemberStatus, PeerProgress
from tests.cli.fake_client import FakeClient
from tests.support.commands import Run

BINARY = b"\x00\xff\n\t\\"


def test_get_returns_exactly_the_bytes_that_were_put(run: Run, client: FakeClient) -> None:
    assert run("put", "k", "v\n") == (0, b"revision 2\n", "")
    assert run("get", "k") == (0, b"v\n", "")


@pytest.mark.gate
def test_a_new_embedded_store_in_an_empty_folder_is_reported(run: Run, tmp_path: Path) -> None:
    folder = tmp_path / "store"
    url = ("--url", f"embedded:{folder}")
    assert run("put", "k", "v", *url).err.startswith(f"{folder} was empty, so a new store begins there\n")
    assert run("put", "k", "v", *url).err == ""
    assert run("get", "k", *url).out == b"v"


@pytest.mark.gate
def test_only_a_terminal_is_told_that_a_list_is_empty(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = ("--url", f"sqlite:///{tmp_path / 'state.db'}")
    run("put", "k", "v", *url)
    assert run("queue", "show", *url) == (0, b"", "")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert run("queue", "show", *url) == (0, b"nothing to list\n", "")
    assert run("queue", "show", "--json", *url) == (0, b"", "")


@pytest.mark.gate
def test_the_help_shows_flags_without_a_value(run: Run) -> None:
    shown = run("queue", "retry", "--help").out.decode()
    flags = [line for line in shown.splitlines() if "--dry-run " in line or "--json " in line]
    assert [("bool" in line) for line in flags] == [False, False]


@pytest.mark.parametrize("command", ["watch", "txn", "erase", "backup", "member add", "workflow prune"])
def test_the_help_cuts_off_no_word(run: Run, command: str) -> None:
    shown = run(*command.split(), "--help").out.decode()
    assert "--url" in shown
    assert "…" not in shown


@pytest.mark.gate
def test_a_key_that_is_put_with_a_ttl_expires(run: Run, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path / 'state.db'}"
    with raftstate.connect(url) as store:
        store.put("k", b"old")
        with store.watch("k") as watch:
            assert run("put", "k", "v", "--ttl", "1", "--url", url).code == 0
            events = [watch.next(timeout=30) for _ in range(2)]
    assert [event and event.kind for event in events] == ["put", "delete"]


@pytest.mark.parametrize(
    ("options", "told"),
    [("60 --lease 7", "a ttl or a lease, not both"), ("0", "ttl"), ("1e10", "ttl"), ("nan", "ttl")],
)
def test_put_refuses_a_bad_ttl_and_one_with_a_lease(
    run: Run, tmp_path: Path, options: str, told: str
) -> None:
    url = ("--url", f"sqlite:///{tmp_path / 'state.db'}")
    run("put", "k", "old", *url)
    code, out, err = run("put", "k", "new", "--ttl", *options.split(), *url)
    assert (code, out, told in err.lower()) == (2, b"", True)
    assert run("get", "k", *url).out == b"old"


def test_a_value_is_read_from_stdin(run: Run, client: FakeClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BytesIO(BINARY)))
    assert run("put", "k", "-").code == 0
    assert run("get", "k").out == BINARY


def test_arguments_that_are_not_text_are_passed_on_as_bytes(run: Run, client: FakeClient) -> None:
    run("put", "\udcff", "\udcfe")
    assert [(row.key, row.value) for row in client.rows.values()] == [(b"\xff", b"\xfe")]


def test_getting_an_absent_key_fails_with_a_message(run: Run, client: FakeClient) -> None:
    assert run("get", "a\tb") == (1, b"", "raftstate: there is no key a\\tb\n")
    assert run("get", "k", "--json") == (1, b"null\n", "raftstate: there is no key k\n")


def test_json_has_text_as_text_and_other_bytes_in_base64(run: Run, client: FakeClient) -> None:
    assert run("put", "k", "é", "--json") == (0, b'{"revision": 2}\n', "")
    numbers = {"create_revision": 2, "mod_revision": 2, "version": 1, "lease": "0"}
    pair = {"key": "k", "value": "é", **numbers}
    assert json.loads(run("get", "k", "--json").out) == {**pair, "staleness_ms": None, "node_id": None}
    client.put(b"\xff", BINARY)
    found = json.loads(run("range", "--json").out)
    assert [(pair.get("key"), pair.get("key_base64"), pair.get("value_base64")) for pair in found["kvs"]] == [
        ("k", None, None),
        (None, "/w==", "AP8KCVw="),
    ]
    rest = {"count": 2, "more": False, "revision": 3, "staleness_ms": None, "node_id": None}
    assert {**found, "kvs": []} == {"kvs": [], **rest}


def test_a_range_prints_one_line_per_pair_and_escapes_special_bytes(run: Run, client: FakeClient) -> None:
    client.put(b"a", BINARY)
    client.put(b"b", "é".encode())
    assert run("range") == (0, "a\t\\x00\\xff\\n\\t\\\\\nb\té\n".encode(), "")
    assert run("range", "--keys-only").out == b"a\nb\n"
    assert run("range", "--count-only").out == b"2\n"
    assert run("range", "--limit", "1") == (
        0,
        b"a\t\\x00\\xff\\n\\t\\\\\n",
        "raftstate: 1 of 2 keys; --limit left the others out\n",
    )


def test_commands_pass_their_options_to_the_client(run: Run, client: FakeClient) -> None:
    bounded = ("--consistency", "bounded", "--max-lag-ms", "7", "--if-stale", "fail")
    run("range", "a", "b", "--limit", "5", *bounded)
    run("get", "k", "--consistency", "local")
    run("delete", "k", "m")
    run("delete", "k", "--prefix", "--in-portions")
    run("get", "k", "--revision", "9")
    run("range", "--revision", "9", "--sort", "mod", "--descending")
    flags = {"prefix": None, "keys_only": False, "count_only": False}
    latest = {"revision": None, "sort": None, "descending": False}
    freshest = {"consistency": "linearizable", "max_lag_ms": 50, "if_stale": "forward"}
    assert client.calls == [
        (b"a", b"b", 5, {**flags, **latest, "consistency": "bounded", "max_lag_ms": 7, "if_stale": "fail"}),
        {"revision": None, **freshest, "consistency": "local"},
        (b"k", b"m", False, False),
        (b"k", None, True, True),
        {"revision": 9, **freshest},
        (None, None, 10_000, {**flags, "revision": 9, "sort": "mod", "descending": True, **freshest}),
    ]


def test_a_key_can_be_put_with_a_lease(run: Run, client: FakeClient) -> None:
    assert run("put", "k", "v", "--lease", "9223372036854775807").code == 0
    # The lease is a string in JSON, because many parsers lose the last digits of such a large number.
    assert json.loads(run("get", "k", "--json").out)["lease"] == "9223372036854775807"


def test_a_sorted_range_that_needs_several_answers_is_refused_before_any_output(
    run: Run, client: FakeClient
) -> None:
    for number in range(5):
        client.put(b"k%d" % number, b"v")
    client.page = 3
    code, out, err = run("range", "--descending")
    assert (code, out) == (2, b"")
    assert "3 of 5 pairs do" in err
    assert run("range", "--sort", "value", "--keys-only", "--limit", "3").out == b"k0\nk1\nk2\n"
    assert run("range", "--sort", "value", "--keys-only", "--limit", "4").code == 2
    assert run("range", "--sort", "key", "--keys-only").out == b"k0\nk1\nk2\nk3\nk4\n"


def test_a_delete_says_how_many_keys_it_deleted(run: Run, client: FakeClient) -> None:
    client.put(b"k", b"v")
    assert run("delete", "k") == (0, b"deleted 1, revision 3\n", "")
    assert json.loads(run("delete", "k", "--json").out) == {"deleted": 0, "revision": 4}


def test_url_and_timeout_come_from_options_or_the_environment(
    run: Run,
    client: FakeClient,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run("get", "k")
    monkeypatch.setenv("RAFTSTATE_URL", "127.0.0.1:9")
    run("get", "k", "--timeout", "0.5")
    run("get", "k", "--url", "127.0.0.1:8")
    assert client.opened == [(None, 5.0), ("127.0.0.1:9", 0.5), ("127.0.0.1:8", 5.0)]


@pytest.mark.parametrize(
    ("failure", "code"),
    [
        (InvalidArgumentError("m"), 2),
        (ConfigError("m"), 2),
        (FailedPreconditionError("m"), 1),
        (DeadlineError("m"), 1),
        (IndefiniteError("m"), 3),
        (NoLeaderError("m"), 4),
    ],
)
@pytest.mark.parametrize(
    "command",
    [
        ("put", "k", "v"),
        ("get", "k"),
        ("delete", "k"),
        ("range",),
        ("scan",),
        ("txn", "--then", "get k"),
        ("compact", "5"),
        ("erase", "k"),
        ("erase", "--progress", "7"),
        ("defragment",),
        ("watch", "k"),
        ("lease", "grant", "10"),
        ("lease", "renew", "1"),
        ("lease", "revoke", "1"),
        ("lease", "ttl", "1"),
        ("lease", "list"),
        ("lease", "keep-alive", "1"),
        ("lock", "l"),
        ("status",),
        ("transfer-leader",),
    ],
)
def test_an_error_is_a_message_and_an_exit_code_without_a_traceback(
    run: Run,
    client: FakeClient,
    command: tuple[str, ...],
    failure: RaftstateError,
    code: int,
) -> None:
    client.failure = failure
    assert run(*command, "--json") == (code, b"", "raftstate: m\n")


@pytest.mark.parametrize(
    "command",
    [
        ("put", "k"),
        ("get",),
        ("get", "k", "--timeout", "0"),
        ("get", "k", "--consistency", "strong"),
        ("get", "k", "--consistency", "session"),
        ("get", "k", "--revision", "0"),
        ("put", "k", "v", "--lease", "-1"),
        ("range", "--limit", "0"),
        ("range", "--sort", "size"),
        ("lease", "ttl", "0"),
        ("lease", "frobnicate"),
        ("watch",),
        ("watch", "k", "--count", "0"),
        ("lock",),
        ("lock", "l", "--wait", "-1"),
        ("compact", "soon"),
        ("erase", "--progress", "0"),
        ("frobnicate",),
        ("get", "k", "--frob"),
        ("get", "k", "--timeout", "86401"),
    ],
)
def test_wrong_usage_is_exit_code_2(run: Run, client: FakeClient, command: tuple[str, ...]) -> None:
    code, out, err = run(*command)
    assert (code, out) == (2, b"")
    assert "Usage: raftstate" in err


@pytest.mark.parametrize(
    ("command", "says"),
    [
        (("delete", "", "--prefix"), "add --all"),
        (("delete", "a", "b", "--prefix"), "give END or --prefix, not both"),
        (("range", "a", "--prefix", "a"), "give START and END, or --prefix, not both"),
        (("scan", "a", "--prefix", "a"), "give START and END, or --prefix, not both"),
        (("txn",), "give --then or --else"),
        (("lock", "l", "--json", "--", "true"), "leave out --json"),
    ],
)
def test_contradictory_arguments_are_refused_with_a_message_that_names_the_options(
    run: Run, client: FakeClient, command: tuple[str, ...], says: str
) -> None:
    code, out, err = run(*command)
    assert (code, out) == (2, b"")
    assert says in err
    assert client.calls == []


def test_deleting_every_key_needs_prefix_and_all(run: Run, client: FakeClient) -> None:
    assert run("delete", "", "--prefix", "--all").code == 0
    assert client.calls == [(b"", None, True, False)]


def test_a_range_is_read_page_by_page(run: Run, client: FakeClient) -> None:
    for number in range(5):
        client.put(b"k%d" % number, b"v")
    client.page = 2
    assert run("range", "--keys-only") == (0, b"k0\nk1\nk2\nk3\nk4\n", "")
    assert [start for start, *_ in client.calls] == [None, b"k1\x00", b"k3\x00"]
    found = json.loads(run("range", "--json").out)
    assert [pair["key"] for pair in found["kvs"]] == ["k0", "k1", "k2", "k3", "k4"]
    assert (found["count"], found["more"]) == (5, False)
    assert run("range", "--keys-only", "--limit", "3") == (
        0,
        b"k0\nk1\nk2\n",
        "raftstate: 3 of 5 keys; --limit left the others out\n",
    )


def test_a_value_from_stdin_is_read_no_further_than_the_limit(
    run: Run, client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    stdin = io.BytesIO(bytes(VALUE_BYTES_MAX + 10))
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=stdin))
    code, _, err = run("put", "k", "-")
    assert (code, client.rows) == (2, {})
    assert "stdin has more than 8388608 bytes" in err
    assert stdin.tell() == VALUE_BYTES_MAX + 1
    monkeypatch.setattr(sys, "stdin", None)
    assert "stdin is closed" in run("put", "k", "-").err


@pytest.mark.parametrize(
    ("failure", "code", "err"),
    [
        (OSError(28, "No space left on device"), 1, "raftstate: No space left on device\n"),
        (PermissionError(13, "Permission denied", "f"), 1, "raftstate: f: Permission denied\n"),
        (BrokenPipeError(32, "Broken pipe"), 1, ""),
        (KeyboardInterrupt(), 130, ""),
    ],
)
def test_system_errors_and_interrupts_give_no_traceback(
    run: Run, client: FakeClient, failure: BaseException, code: int, err: str
) -> None:
    client.failure = failure
    assert run("get", "k") == (code, b"", err)


@pytest.mark.gate
def test_version_and_help_show_the_version_and_the_exit_codes(run: Run) -> None:
    assert run("--version") == (0, f"raftstate {raftstate.__version__}\n".encode(), "")
    assert "3 a write was sent" in " ".join(run("--help").out.decode().split())


def test_options_of_one_type_have_their_own_help(run: Run) -> None:
    assert run("ui", "--help").out.decode().count("tls.crt") == 1


def test_an_option_before_the_command_is_told_where_it_belongs(run: Run) -> None:
    code, _, err = run("--url", "127.0.0.1:1", "get", "k")
    assert (code, "Options come after the command's name" in err) == (2, True)


def test_a_mistyped_command_gets_a_suggestion(run: Run) -> None:
    code, _, err = run("gte", "x")
    assert (code, "Did you mean 'get'?" in err) == (2, True)


def test_the_help_lists_every_command_once_under_its_task_and_begins_with_dev(run: Run) -> None:
    panels = re.findall(r"^(\w.*):\n((?:  .*\n)+)", run("--help").out.decode(), re.MULTILINE)
    shown = [(title, name) for title, rows in panels for name in re.findall(r"(?m)^  (\w\S*)", rows)]
    assert shown == [(task, name) for task, names in TASKS.items() for name in names]
    assert shown[0] == ("Get started", "dev")


LEADER = NodeStatus(
    endpoint="127.0.0.1:7001",
    cluster_id=255,
    node_id=1,
    name="n1",
    role="leader",
    term=3,
    revision=40,
    keys=5,
    commit_index=90,
    applied_index=90,
    durable_applied_index=80,
    compacted_revision=12,
    leases=3,
    watches=4,
    log_bytes=1_500_000,
    state_bytes=2_000_000,
    digest=1,
    version="1.2.3",
    machine_version=3,
    incarnation=4,
    metrics_address="127.0.0.1:7201",
    checkpoint_age_ms=300,
    disk_free_bytes=7_000_000,
    log_map_bytes=8_000_000,
    state_map_bytes=9_000_000,
    members=(
        MemberStatus(1, "n1", "127.0.0.1:7101", "127.0.0.1:7001", 1, False),
        MemberStatus(2, "n2", "127.0.0.1:7102", "127.0.0.1:7002", 1, False),
    ),
    progress=(PeerProgress(2, 70, 71, "replicate", False, 20, 1_500, visibility_lag_ms=1_620.5),),
    alarms=("disk is [almost] full",),
)
BEHIND = NodeStatus(
    endpoint="127.0.0.1:7002", node_id=2, name="n2", role="follower", term=3, leader_id=1, applied_index=70
)
GONE = NodeStatus(endpoint="127.0.0.1:7003", error="connection [to] n3 refused")


def test_status_names_a_slow_disk(run: Run, client: FakeClient) -> None:
    client.nodes = [msgspec.structs.replace(BEHIND, disk="slow", disk_wait_ms=640)]
    assert run("status").out.decode().splitlines()[-1] == "n2's disk is slow: a write takes 640 ms or more"


def test_status_shows_all_nodes_including_unreachable_ones(run: Run, client: FakeClient) -> None:
    client.nodes = [LEADER, BEHIND, GONE]
    code, out, _ = run("status", "--all", "--url", "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003")
    assert code == 0
    assert [" ".join(line.split()) for line in out.decode().splitlines()] == [
        "The cluster serves: n1 leads, with 2 of 2 voters; n1 has an alarm.",
        "node endpoint role term revision lag disk",
        "n1 127.0.0.1:7001 leader 3 40 - -",
        "n2 127.0.0.1:7002 follower 3 0 1,620.5 ms -",
        "? 127.0.0.1:7003 unreachable unknown",
        "node commit applied checkpoint compacted keys leases watches log state",
        "n1 90 90 80 12 5 3 4 1.5 MB 2.0 MB",
        "n2 0 70 0 0 0 0 0 0 bytes 0 bytes",
        "node id incarnation version machine digest metrics checkpoint age disk free log max state max",
        "n1 1 4 1.2.3 3 0000000000000001 127.0.0.1:7201 0.3 s 7.0 MB 8.0 MB 9.0 MB",
        "n2 2 0 0 0000000000000000 none 0.0 s 0 bytes 0 bytes 0 bytes",
        "follower replication heard match entries behind ms behind round trip ms",
        "n2 replicate no 70 20 1,500 -",
        "cluster 00000000000000ff",
        "0 more may fail: n2 does not answer the leader",
        "n1: disk is [almost] full",
        "127.0.0.1:7003: connection [to] n3 refused",
    ]


@pytest.mark.parametrize("name", ["n2", "z" * 63])
def test_status_fits_80_columns_and_cuts_nothing_off(run: Run, client: FakeClient, name: str) -> None:
    long = msgspec.structs.replace(BEHIND, name=name, endpoint="x" * 200 + ":1", revision=10**11, disk="hung")
    client.nodes = [LEADER, long, GONE]
    _, _, shown = run("status", "--url", GONE.endpoint).out.decode().partition("\n")
    assert max(map(len, shown.splitlines())) <= 80
    assert (shown.count("x"), shown.count("z")) == (200, name.count("z"))
    assert "follower 3 100000000000 1,620.5 ms hung" in " ".join(shown.split())


def test_status_says_that_nothing_answers(run: Run, client: FakeClient) -> None:
    client.failure = NoLeaderError("m")
    assert run("status") == (4, b"The store does not serve from here: nothing answers.\n", "raftstate: m\n")


@pytest.mark.gate
@pytest.mark.parametrize("scheme", ["embedded:", "sqlite:///"])
def test_status_says_that_a_local_store_serves_once_it_exists(run: Run, tmp_path: Path, scheme: str) -> None:
    url = ("--url", f"{scheme}{tmp_path / 'store'}")
    assert run("status", *url).out.startswith(b"The store does not exist yet.\n")
    run("put", "k", "v", *url)
    lines = run("status", *url).out.decode().splitlines()
    assert " serves: " in lines[0]
    assert max(map(len, lines[:3])) <= 80


@pytest.mark.parametrize(
    "nodes",
    [
        [BEHIND],
        [msgspec.structs.replace(BEHIND, term=4), LEADER],
        [msgspec.structs.replace(BEHIND, leader_id=0), LEADER],
        [BEHIND, msgspec.structs.replace(LEADER, progress=(PeerProgress(2, 90, 91, "replicate", True),))],
    ],
    ids=["no leader", "deposed leader", "cut off", "lag not reported"],
)
def test_status_makes_up_no_lag(nodes: list[NodeStatus], run: Run, client: FakeClient) -> None:
    client.nodes = nodes
    assert run("status").out.decode().splitlines()[2].split()[5] == "unknown"
    assert json.loads(run("status", "--json").out)["nodes"][0]["visibility_lag_ms"] is None


def test_status_omits_default_endpoints_that_do_not_answer(run: Run, client: FakeClient) -> None:
    """Without a URL, the client tries three local endpoints, and perhaps only one has a node."""
    client.nodes = [LEADER, GONE]
    assert "7003" not in run("status").out.decode()
    known = MemberStatus(3, "n3", "127.0.0.1:7103", GONE.endpoint, 1, False)
    client.nodes = [msgspec.structs.replace(LEADER, members=(known,)), GONE]
    assert "n3 127.0.0.1:7003 unreachable" in " ".join(run("status").out.decode().split())


def test_status_shows_the_progress_of_a_rebuild(run: Run, client: FakeClient) -> None:
    busy = msgspec.structs.replace(
        BEHIND,
        rebuild="erase",
        rebuild_done_bytes=2_000_000,
        rebuild_total_bytes=5_000_000,
        last_erase_index=8,
        erased_index=7,
    )
    client.nodes = [busy]
    assert run("status").out.decode().splitlines()[-2:] == [
        "n2: rewriting its files (erase), 2.0 MB of 5.0 MB",
        "n2: still has erased data in its files",
    ]


@pytest.mark.parametrize(("total_bytes", "shown"), [(5_000_000, ", 2.0 MB of 5.0 MB"), (0, "")])
def test_status_shows_the_progress_of_a_snapshot(
    run: Run, client: FakeClient, total_bytes: int, shown: str
) -> None:
    stage = {"snapshot": "making", "snapshot_done_bytes": 2_000_000, "snapshot_total_bytes": total_bytes}
    client.nodes = [msgspec.structs.replace(BEHIND, **stage)]
    assert run("status").out.decode().splitlines()[-1] == f"n2: making a snapshot{shown}"


def test_status_watch_continues_after_errors(
    run: Run, client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.nodes = [LEADER]
    slept: list[float] = []

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        client.failure = NoLeaderError("no node answered") if len(slept) == 1 else None
        if len(slept) == 3:
            raise KeyboardInterrupt

    monkeypatch.setattr("time.sleep", sleep)
    code, out, _ = run("status", "--watch", "--interval", "0.5", "--json")
    lines = [json.loads(line) for line in out.decode().splitlines()]
    assert (code, slept) == (0, [0.5] * 3)
    assert [line.get("error", "shown") for line in lines] == ["shown", "no node answered", "shown"]
    slept.clear()
    code, out, _ = run("status", "--watch")
    assert code == 0
    assert "no node answered" in out.decode()


def test_status_as_json_has_every_field_and_the_lag(run: Run, client: FakeClient) -> None:
    client.nodes = [LEADER, BEHIND, GONE]
    nodes = json.loads(run("status", "--json", "--url", "127.0.0.1:7003").out)["nodes"]
    assert [node.get("lag") for node in nodes] == [0, 20, None]
    assert [node["visibility_lag_ms"] for node in nodes[:2]] == [None, 1_620.5]
    assert (nodes[0]["cluster_id"], nodes[0]["digest"]) == ("00000000000000ff", "0000000000000001")
    assert nodes[0]["members"][1]["name"] == "n2"
    assert [nodes[0][name] for name in ("compacted_revision", "leases", "watches")] == [12, 3, 4]
    assert nodes[2] == {"endpoint": "127.0.0.1:7003", "error": "connection [to] n3 refused"}


def test_leadership_can_be_transferred_to_a_name_an_id_or_any_node(run: Run, client: FakeClient) -> None:
    client.nodes = [LEADER, BEHIND]
    assert run("transfer-leader", "n2") == (0, b"n2 leads\n", "")
    assert json.loads(run("transfer-leader", "2", "--json").out) == {"leader_id": 2, "leader": "n2"}
    run("transfer-leader")
    assert client.calls == ["n2", 2, None]


@pytest.mark.parametrize("command", ["range", "scan"])
def test_a_lone_start_must_be_named(run: Run, client: FakeClient, command: str) -> None:
    for key in (b"a", b"b", b"c"):
        client.put(key, b"")
    code, out, err = run(command, "b")
    assert (code, out, "--prefix" in err, "--start" in err) == (2, b"", True, True)
    assert run(command, "--start", "b", "--keys-only").out == b"b\nc\n"


def test_a_local_read_refuses_a_bound(run: Run, client: FakeClient) -> None:
    assert run("get", "k", "--consistency", "local", "--max-lag-ms", "50").code == 2
