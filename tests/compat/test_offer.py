"""Everything that an earlier release offered to programs still exists. A failure names what is missing."""

from __future__ import annotations

import json
import pickle
from pathlib import Path
from typing import Any

import pytest

import raftstate
from chaos.live.released import released_command
from raftstate.config.sources import load_settings
from raftstate.config.tomlfile import dump_toml
from raftstate.pb.v1.kv_pb2 import RangeRequest
from raftstate.protocol import backup_note
from tests.compat import names, offer
from tests.compat.lost import check_kept, lost
from tests.compat.releases import each_with, with_file

RELEASES = with_file("offer.json")
NOW = {
    "python": offer.python_names,
    "constructors": offer.constructors,
    "modules": offer.modules,
    "loggers": offer.loggers,
    "ui": offer.ui,
    "commands": offer.commands,
    "exit codes": offer.exit_codes,
    "settings": offer.settings,
    "metrics": offer.metrics,
    "grpc": offer.grpc_contract,
    "etcd api": offer.etcd_api,
}
NEW_DEFAULTS = {"cluster.heartbeat_ms": 80}
"""Settings whose default has changed on purpose. All values that worked before still do."""
NEW_SIGNATURES = {
    '"kill": "(name, sig=..., *, timeout_s=10.0)"': '"kill": "(name, sig=..., *, timeout_s=None)"'
}
"""The same for calls. `LocalCluster.kill` waits for a node's drain, where it used to raise."""
REMOVED_MODULES = """
    clients expiry langgraph_configs langgraph_deltas langgraph_reading langgraph_removal langgraph_rows
    langgraph_search langgraph_threads langgraph_timeline langgraph_transcripts langgraph_turns
    langgraph_unfinished langgraph_values mcp_server mcp_tools parts patience portions
"""
REMOVED_NAMES = {
    "langgraph.deltas": {"needed"},
    "langgraph.reading": {"Look", "Written"},
    "langgraph.removal": {"forget_runs", "remove", "threads_of"},
    "langgraph.threads": {"chained"},
    "langgraph.transcripts": {"plan", "unread"},
}
"""Helpers in `raftstate.integrations` that were moved or renamed on purpose. No manual named their modules.

A module that programs import must never be listed here.
"""


def offered(release: Path, topic: str) -> Any:
    """Return what a release offered, with the defaults of today."""
    text = (release / "offer.json").read_text()
    for old, new in NEW_SIGNATURES.items():
        text = text.replace(old, new)
    before = json.loads(text)[topic]
    if topic == "settings":
        for path, default in NEW_DEFAULTS.items():
            before[path]["default"] = default
    if topic == "loggers":
        return [name for name in before if name != "raftstate.node.files.state_swap"]  # it never logged
    return before


def with_topics(*topics: str) -> list[Any]:
    """Return each release with each of these topics that it has recorded."""
    return [
        pytest.param(
            release, topic, id=f"{release.name}-{topic}", marks=pytest.mark.slow if topic == "loggers" else ()
        )
        for release in RELEASES
        for topic in json.loads((release / "offer.json").read_text())
        if topic in topics
    ]


@pytest.mark.parametrize(("release", "topic"), with_topics(*NOW))
def test_the_interface_of_an_earlier_release_still_exists(release: Path, topic: str) -> None:
    before = offered(release, topic)
    assert before
    check_kept(release.name, before, NOW[topic]())


@pytest.mark.gate
@pytest.mark.parametrize("release", each_with("offer.json"))
def test_modules_keep_all_names_that_they_have_defined(release: Path, tmp_path: Path) -> None:
    """`offer.INTEGRATIONS` lists only some names, so it misses others that a split of a module loses."""
    try:
        released_command(tmp_path / "release", release.name)
    except raftstate.FailedPreconditionError as error:
        pytest.skip(error.message)  # a copy without the git history
    before = {}
    for module, defined in names.defined(tmp_path / "release").items():
        short = module.removeprefix("raftstate.integrations.")
        if short not in REMOVED_MODULES.split():
            before[module] = [name for name in defined if name not in REMOVED_NAMES.get(short, ())]
    assert "RaftstateError" in before["raftstate.errors"]
    check_kept(release.name, before, names.importable())


@pytest.mark.parametrize(("release", "topic"), with_topics("classes"))
def test_pickles_find_each_public_class_where_it_was_defined(release: Path, topic: str) -> None:
    now, found = offer.public_classes(), {}
    for name, path in offered(release, topic).items():
        try:
            # This pickle has nothing but a module and a name.
            kind = pickle.loads(b"c%s\n." % path.replace(":", "\n").encode())
        except (ImportError, AttributeError) as error:
            found[name] = repr(error)
        else:
            found[name] = path if kind is now.get(name) else f"another thing: {kind!r}"
    check_kept(release.name, offered(release, topic), found)


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_every_earlier_setting_works_in_the_file_and_in_the_environment(
    release: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    defaults = {
        path: setting["default"]
        for path, setting in offered(release, "settings").items()
        if setting.get("default") is not None and not path.startswith("cluster.members.")
    }
    member = {"id": 1, "name": "n1", "peer_address": "127.0.0.1:7101", "client_address": "127.0.0.1:7001"}
    least: dict[str, Any] = {
        "name": "n1",
        "data_dir": "data",
        "cluster": {"cluster_id": 5, "members": [member]},
    }
    file = tmp_path / "node.toml"
    file.write_text(dump_toml(least))
    alone = load_settings(file)
    for path, value in defaults.items():
        monkeypatch.setenv("RAFTSTATE_" + path.replace(".", "__").upper(), json.dumps(value).strip('"'))
    assert load_settings(file) == alone
    for path, value in defaults.items():
        monkeypatch.delenv("RAFTSTATE_" + path.replace(".", "__").upper())
        section, _, name = path.rpartition(".")
        (least[section] if section else least)[name] = value
    file.write_text(dump_toml(least))
    assert load_settings(file) == alone


@pytest.mark.parametrize(
    ("before", "now", "told"),
    [
        ("(key)", "(key, *, more=1)", []),
        ("(key)", "(key, more)", ["f: the new argument more is required"]),
        (
            "(key, value)",
            "(value, key)",
            ["f: argument 1 is no longer key", "f: argument 2 is no longer value"],
        ),
        ("(key, *, old=1)", "(key)", ["f: there is no argument old any more"]),
        ("(a=1)", "(a=2)", ["f: the default of a was 1, is 2"]),
        ("(a=1)", "(a)", ["f: the default of a was 1, is none"]),
        ("(a, b=1)", "(a, *, b=1)", ["f: argument 2 is no longer b"]),
        ("(*names)", "(names)", ["f: the new argument names is required", "f: *names is gone"]),
        ("async ()", "()", ["f: was async (), is ()"]),
        (["a", "b"], ["b", "c"], ["f: a is gone"]),
        (["(a, c)"], ["(a, b, c)"], ["f: (a, c) is gone"]),
        (["(a, c)"], ["(a, b, c)", "(a, c, d=1)"], []),
        ({"a": 1}, {"b": 1}, ["f: a: is gone"]),
        ({"a": 1}, {"a": 2, "b": 1}, ["f: a: was 1, is 2"]),
        ({"required": ["a"]}, {"required": ["b"]}, ["f: b is required now"]),
    ],
)
def test_the_message_names_what_is_missing(before: Any, now: Any, told: list[str]) -> None:
    assert list(lost({"f": before}, {"f": now})) == told


async def test_a_scan_takes_the_arguments_of_each_release(tmp_path: Path) -> None:
    async with raftstate.connect_async(f"sqlite:///{tmp_path}/state.db") as store:
        for key in "ab":
            await store.put(key, b"")
        for arguments, named in (
            ([30], {}),
            ([], {"timeout": 30}),
            (["session", 30], {}),
            ([], {"consistency": "session", "timeout": 30}),
        ):
            scan = raftstate.AsyncScan(
                store, RangeRequest(key=b"a", range_end=b"c", limit=1), *arguments, **named
            )
            assert ([pair.key async for pair in scan], scan._timeout) == ([b"a", b"b"], 30)


def test_the_notes_of_backups_keep_their_keys() -> None:
    """Stored rights name this prefix. It looks like a path in the source, but must not move with it."""
    assert backup_note.PREFIX == b"raftstate" + b"/backup/"


def test_a_star_import_gets_the_classes_of_a_models_package() -> None:
    found: dict[str, object] = {}
    exec("from raftstate.models.workflow import *", found)
    assert found.keys() >= {"AsyncWorkflow", "Merged", "Restored"}
