"""Tests `raftstate erase` and `raftstate defragment`."""

from __future__ import annotations

import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftstate._connect import connect
from raftstate.cli.cluster import erase
from raftstate.client import MemberErase, MemberStatus, NodeStatus
from raftstate.errors import FailedPreconditionError, RaftstateError
from tests.cli.fake_client import FakeClient
from tests.support.commands import Run


def members(*states: str) -> list[MemberErase]:
    return [
        MemberErase(id, f"n{id}", f"h:{id}", state)  # type: ignore[arg-type]
        for id, state in enumerate(states, 1)
    ]


def test_an_erase_prints_the_index_that_progress_needs(run: Run, client: FakeClient) -> None:
    client.put(b"k", b"v")
    assert run("erase", "k") == (0, b"erased up to revision 4, index 77\n", "")
    assert run("erase", "k").out == b"erased up to revision 5, index 77 (the key did not exist)\n"
    assert json.loads(run("erase", "k", "--json").out) == {"revision": 6, "deleted": False, "index": 77}


def test_an_erase_keeps_the_history_of_others_only_if_asked(run: Run, client: FakeClient) -> None:
    assert (run("erase", "k")[0], client.kept_other_history) == (0, False)
    assert (run("erase", "k", "--keep-other-history")[0], client.kept_other_history) == (0, True)
    assert "needs KEY" in run("erase", "--progress", "5", "--keep-other-history")[2]


@pytest.mark.gate
@pytest.mark.parametrize("scheme", ["embedded:", pytest.param("sqlite:///", marks=pytest.mark.slow)])
def test_history_leaves_the_files_and_current_values_stay(run: Run, tmp_path: Path, scheme: str) -> None:
    def has_secret() -> bool:
        return any(b"old secret" in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())

    with connect(url := f"{scheme}{tmp_path}/store") as store:
        store.put_many([("changed", b"old secret"), ("deleted", b"old secret")])
        store.put("changed", b"new")
        store.delete("deleted")
        before = list(store.scan())
    assert has_secret()
    erased = run("erase", "--history", "--wait", "--url", url)
    assert (erased.code, erased.err, b"did not exist" in erased.out) == (0, "", False)
    assert not has_secret()
    with connect(url) as store:
        assert list(store.scan()) == before


def test_history_is_refused_on_an_etcd_which_would_keep_it(run: Run, client: FakeClient) -> None:
    client.endpoints = ["etcd://127.0.0.1:1"]
    refused = run("erase", "--history")
    assert (refused.code, refused.out, "etcdctl compact" in refused.err) == (1, b"", True)


def test_progress_prints_one_line_per_member_and_fails_until_all_are_done(
    run: Run, client: FakeClient
) -> None:
    client.progress = [members("done", "pending", "unreachable"), members("done", "done")]
    assert run("erase", "--progress", "5") == (1, b"n1: done\nn2: pending\nn3: unreachable\n", "")
    code, out, _ = run("erase", "--progress", "5", "--json")
    assert (code, json.loads(out)["index"]) == (0, 5)
    assert [each["state"] for each in json.loads(out)["members"]] == ["done", "done"]
    assert client.calls == [5, 5]


def test_wait_prints_changes_until_all_members_are_done(
    run: Run, client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erase, "_POLL_S", 0)
    client.progress = [
        members("pending", "unreachable"),
        members("pending", "unreachable"),
        members("done", "pending"),
        members("done", "done"),
    ]
    code, out, _ = run("erase", "k", "--wait")
    assert code == 0
    assert out.decode().splitlines()[1:] == [
        "n1: pending",
        "n2: unreachable",
        "n1: done",
        "n2: pending",
        "n2: done",
    ]


@pytest.mark.parametrize(
    "arguments", [(), ("k", "--progress", "5"), ("k", "--history"), ("--history", "--progress", "5")]
)
def test_either_a_key_or_an_index_is_needed(run: Run, client: FakeClient, arguments: tuple[str, ...]) -> None:
    code, _, err = run("erase", *arguments)
    assert (code, err) == (2, "raftstate: give one of KEY, --history and --progress INDEX\n")


def nodes(*, down: int = 0) -> list[NodeStatus]:
    all_members = tuple(MemberStatus(id, f"n{id}", "", f"h:{id}", 1, False) for id in (1, 2, 3))
    return [
        NodeStatus(endpoint=f"h:{id}", error="refused")
        if id == down
        else NodeStatus(
            endpoint=f"h:{id}",
            node_id=id,
            name=f"n{id}",
            role="leader" if id == 1 else "follower",
            members=all_members,
            state_bytes=1_000_000,
        )
        for id in (1, 2, 3)
    ]


def test_nodes_are_defragmented_one_after_the_other_and_the_leader_last(run: Run, client: FakeClient) -> None:
    client.nodes = nodes()
    code, out, _ = run("defragment")
    assert (code, client.calls) == (0, [2, 3, 1])
    assert out.splitlines()[0] == b"n2: 3.0 MB, now 1.0 MB"
    client.calls.clear()
    code, out, _ = run("defragment", "n3", "--json")
    assert (code, client.calls) == (0, [3])
    assert json.loads(out) == {"nodes": [{"node": "n3", "before_bytes": 3_000_000, "after_bytes": 1_000_000}]}


def test_no_node_is_defragmented_if_one_of_them_is_down(run: Run, client: FakeClient) -> None:
    client.nodes = nodes(down=2)
    assert run("defragment") == (1, b"", "raftstate: n2 can't be reached, so nothing was started\n")
    assert client.calls == []
    assert run("defragment", "1").code == 0
    assert run("defragment", "n9").err == "raftstate: no member is 'n9'; members are n1 (1), n2 (2), n3 (3)\n"


@pytest.mark.parametrize(("refusals", "code"), [(1, 0), (2, 1)])
def test_defragment_tries_again_if_an_erase_has_begun_just_before_it(
    run: Run, client: FakeClient, monkeypatch: pytest.MonkeyPatch, refusals: int, code: int
) -> None:
    client.nodes = nodes()
    outcomes = [FailedPreconditionError("being rewritten already")] * refusals + [3_000_000]
    monkeypatch.setattr(client, "defragment", Mock(side_effect=outcomes))
    assert run("defragment", "n1").code == code


def test_defragment_waits_for_the_rebuild(
    run: Run, client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.nodes = nodes()
    looks = []

    def look(endpoint: str | None = None) -> list[NodeStatus]:
        looks.append(endpoint)
        if len(looks) == 4:
            raise RaftstateError("gone")
        rebuild = "defragment" if len(looks) > 1 else ""
        return [
            NodeStatus(
                endpoint=n.endpoint,
                node_id=n.node_id,
                name=n.name,
                role=n.role,
                members=n.members,
                rebuild=rebuild,
            )
            for n in nodes()
            if endpoint in (None, n.endpoint)
        ]

    monkeypatch.setattr(client, "status", look)
    monkeypatch.setattr(erase, "_POLL_S", 0)
    assert run("defragment", "n2") == (1, b"", "raftstate: gone\n")
    assert looks == [None, "h:2", "h:2", "h:2"]
