"""Tests how `raftstate doctor` judges machines, disks and clusters. Most of them are simulated."""

from __future__ import annotations

import errno
import json
import resource
import socket
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

import pytest

from raftstate._util.mounts import mount_of, parse_mounts
from raftstate.admin.doctor import access, cluster, disk, host
from raftstate.admin.doctor.disk import Mount
from raftstate.admin.doctor.finding import Finding, Verdict
from raftstate.client import NodeStatus
from raftstate.config.folder import write_node_file
from raftstate.errors import UnauthenticatedError
from raftstate.protocol.types import MemberStatus, PeerProgress
from raftstate.server.node.files.disk_space import DiskSettings, Limits
from raftstate.server.storage.space import FileSystem
from raftstate.supervisor import LocalCluster
from tests.server.app.settings import settings_in
from tests.support.commands import Run

OK, NOTE, WARNING, FAILED = Verdict.OK, Verdict.NOTE, Verdict.WARNING, Verdict.FAILED
GB = 1 << 30

MOUNTINFO = r"""
21 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw,errors=remount-ro
30 21 0:40 / /mnt/a\040b rw - nfs4 server:/x rw,vers=4.2
31 21 0:41 / /mnt rw - xfs /dev/sdb rw
32 31 0:42 / /mnt/data rw,noatime - tmpfs tmpfs rw
33 32 8:3 / /mnt/data rw - ext4 /dev/sdc ro,barrier=0
""".strip().splitlines()


@pytest.mark.parametrize(
    ("path", "kind", "point"),
    [
        ("/srv/x", "ext4", "/"),
        ("/mnt/a b/c", "nfs4", "/mnt/a b"),
        ("/mnt/database", "xfs", "/mnt"),
        ("/mnt/data/n1", "ext4", "/mnt/data"),
    ],
)
def test_a_path_belongs_to_the_last_mount_at_its_deepest_mount_point(
    path: str, kind: str, point: str
) -> None:
    mount = mount_of(Path(path), parse_mounts(MOUNTINFO))
    assert mount is not None
    assert (mount.kind, mount.point) == (kind, Path(point))


def test_in_a_chroot_a_path_may_have_no_known_mount() -> None:
    assert mount_of(Path("/srv/x"), parse_mounts(MOUNTINFO[1:])) is None


@pytest.mark.parametrize(
    ("kind", "options", "verdict", "told"),
    [
        ("ext4", "rw", OK, ""),
        ("xfs", "rw,noatime", OK, ""),
        ("nfs4", "rw", FAILED, "use a local disk"),
        ("fuse.sshfs", "rw", FAILED, "use a local disk"),
        ("9p", "rw", FAILED, "use a local disk"),
        ("overlay", "rw", WARNING, "on a volume"),
        ("tmpfs", "rw", WARNING, "it is memory"),
        ("ext4", "ro", FAILED, "remount it read-write"),
        ("ext4", "rw,barrier=0", FAILED, "with barriers"),
    ],
)
def test_file_systems(kind: str, options: str, verdict: Verdict, told: str) -> None:
    finding = disk.judge_mount(Mount(Path("/d"), kind, frozenset(options.split(","))))
    assert (finding.verdict, told in finding.advice) == (verdict, True)


@pytest.mark.parametrize(
    ("free", "total", "verdict"),
    [
        (100 * GB, 200 * GB, OK),
        (3 * GB, 200 * GB, WARNING),
        (GB - 1, 200 * GB, FAILED),
        (0, 200 * GB, FAILED),
        (GB, 2 * GB, OK),
        (GB // 6, 2 * GB, FAILED),
    ],
)
def test_disk_space(free: int, total: int, verdict: Verdict) -> None:
    assert disk.judge_space(free, total).verdict is verdict


@pytest.mark.parametrize("total", [GB // 10, 2 * GB, 7 * GB, 200 * GB])
def test_disk_space_fails_exactly_below_the_floors_of_a_node(total: int) -> None:
    limits = Limits.of(DiskSettings(), FileSystem(total_bytes=total, free_bytes=0), GB, GB)
    soft, hard = limits.soft_floor_bytes, limits.hard_floor_bytes
    findings = [disk.judge_space(free, total) for free in (soft, soft - 1, hard, hard - 1)]
    assert [each.verdict for each in findings] == [WARNING, FAILED, FAILED, FAILED]
    assert ["only reads go on" in str(each) for each in findings] == [False, False, False, True]


@pytest.mark.parametrize(
    ("times", "verdict", "found"),
    [
        ([0.001] * 200, OK, "p50 1.00 ms, p99 1.00 ms of 200 writes"),
        ([0.001] * 197 + [0.05] * 3, WARNING, "p99 50.00 ms"),
        ([0.3], FAILED, "p50 300.00 ms"),
        ([0.000_005] * 200, NOTE, "p50 0.01 ms"),
    ],
)
def test_sync_latencies(times: list[float], verdict: Verdict, found: str) -> None:
    finding = disk.judge_syncs(times)
    assert (finding.verdict, found in finding.found) == (verdict, True)


def test_timing_a_slow_disk_ends_early_and_leaves_no_files(tmp_path: Path) -> None:
    ticks = iter(range(0, 10_000, 3))
    assert len(disk.time_syncs(tmp_path, lambda: float(next(ticks)))) == 2
    assert list(tmp_path.iterdir()) == []


def test_a_folder_that_can_not_be_written_in_is_a_failure(tmp_path: Path) -> None:
    finding = disk.check_syncs(tmp_path / "absent")
    assert (finding.verdict, finding.advice) == (
        FAILED,
        "let the user that runs the node own the data directory",
    )


def test_for_an_absent_directory_the_nearest_existing_parent_is_judged(tmp_path: Path) -> None:
    assert disk.nearest(tmp_path / "a" / "b") == tmp_path


def test_limits() -> None:
    infinite = resource.RLIM_INFINITY
    assert [host.judge_files(hard).verdict for hard in (256, 1_024, 8_192, infinite)] == [
        FAILED,
        WARNING,
        OK,
        OK,
    ]
    assert host.judge_address_space(infinite, 80 * GB, True).verdict is OK
    assert host.judge_address_space(infinite, 80 * GB, False).verdict is FAILED
    assert host.judge_address_space(80 * GB, 80 * GB, True).verdict is FAILED
    assert host.judge_address_space(82 * GB, 80 * GB, True).verdict is OK
    assert [host.judge_memory(size).verdict for size in (GB // 4, 4 * GB)] == [WARNING, OK]
    [without] = host.clocks({"CLOCK_MONOTONIC_RAW": 4})
    assert (without.verdict, "no CLOCK_BOOTTIME" in without.found) == (WARNING, True)


def test_a_port_is_free_used_by_a_listener_or_blocked() -> None:
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        port = holder.getsockname()[1]
        assert host.check_port("client port", "127.0.0.1", port).verdict is FAILED
        holder.listen()
        assert host.check_port("client port", "127.0.0.1", port).verdict is NOTE
    assert host.check_port("client port", "127.0.0.1", port).verdict is OK
    elsewhere = host.check_port("client port", "203.0.113.1", 80)
    assert (elsewhere.verdict, elsewhere.found) == (WARNING, "203.0.113.1 is no address of this machine")


MEMBERS = tuple(
    MemberStatus(id, f"n{id}", f"127.0.0.1:810{id}", f"127.0.0.1:800{id}", 1, learner=False)
    for id in (1, 2, 3)
)


def node(id: int, **fields: Any) -> NodeStatus:
    known: dict[str, Any] = {
        "endpoint": f"127.0.0.1:800{id}",
        "node_id": id,
        "name": f"n{id}",
        "version": "1.0",
        "machine_version": 3,
        "role": "leader" if id == 1 else "follower",
        "term": 4,
        "leader_id": 1,
        "applied_index": 100,
        "commit_index": 100,
        "digest": 7,
        "wall_clock_ms": 1_005,
        "log_bytes": 1,
        "log_map_bytes": 100,
        "members": MEMBERS,
    }
    return NodeStatus(**{**known, **fields})


def judged(*nodes: NodeStatus) -> dict[str, Finding]:
    return {finding.check: finding for finding in cluster.judge(cluster.Look(nodes, 1_000, 1_010))}


def test_one_node_is_told_how_to_grow_also_from_a_folder() -> None:
    finding = judged(node(1, members=MEMBERS[:1]))["members"]
    assert finding.found == "1 member, which answers"
    assert "raftstate serve --data" in finding.advice


def test_nodes_with_other_timings_or_without_protection_get_a_warning() -> None:
    first = node(1, election_timeout_ms=400, begins_alone=True)
    findings = judged(first, node(2, election_timeout_ms=900), node(3)).values()
    assert [each.found for each in findings if each.verdict is not OK] == [
        "the nodes differ: n1 400, n2 900",
        "a lost disk could make n1 begin a second cluster",
    ]
    assert FAILED not in {each.verdict for each in findings}
    assert "require_data" not in judged(node(1, members=MEMBERS[:1], begins_alone=True))


@pytest.mark.parametrize(("heard", "verdict"), [(True, OK), (False, FAILED)])
def test_a_node_counts_as_up_if_the_leader_hears_it(heard: bool, verdict: Verdict) -> None:
    peer = PeerProgress(3, 100, 101, "replicate", recently_active=True, heard=heard, visibility_lag_ms=0)
    assert judged(node(1, progress=(peer,)), node(2))["members"].verdict is verdict


def test_a_healthy_cluster() -> None:
    findings = judged(node(1), node(2), node(3))
    assert {finding.verdict for finding in findings.values()} == {OK}
    assert findings["members"].found == "3 members (3 voters), 3 answer; 1 may fail"
    assert findings["digests"].found == "3 of 3 nodes were at the same index, and agree"


@pytest.mark.parametrize(
    ("change", "check", "verdict", "found"),
    [
        (lambda: judged(node(1), node(2)), "members", FAILED, "2 answer; 0 more may fail"),
        (lambda: judged(node(1)), "members", FAILED, "1 answer; that is no majority"),
        (lambda: judged(node(1), node(2), node(3, role="leader")), "leader", FAILED, "no node leads"),
        (lambda: judged(node(1, role="follower"), node(2)), "leader", FAILED, "no node leads term 4"),
        (lambda: judged(node(1), node(2), node(3, leader_id=0)), "leader", WARNING, "n3 does not follow"),
        (
            lambda: judged(node(1), node(2, leader_id=0), node(3, leader_id=0)),
            "leader",
            WARNING,
            "n2, n3 do not follow",
        ),
        (lambda: judged(node(1, commit_index=9_000, applied_index=9_000), node(2)), "lag", WARNING, "8,900"),
        (lambda: judged(node(1), node(2, alarms=("disk is full",))), "alarms", FAILED, "n2: disk is full"),
        (lambda: judged(node(1), node(2, version="1.1")), "node versions", WARNING, "1.0, 1.1"),
        (lambda: judged(node(1), node(2), node(3, digest=8)), "digests", FAILED, "n1, n2 against n3"),
        (lambda: judged(node(1), node(2, applied_index=99, digest=8)), "digests", NOTE, "no two nodes"),
        (lambda: judged(node(1), node(2, log_bytes=81)), "file sizes", WARNING, "n2's log 81%"),
        (lambda: judged(node(1, checkpoint_age_ms=61_000)), "checkpoints", WARNING, "n1 61 s"),
        (
            lambda: judged(node(1), node(2, wall_clock_ms=5_000)),
            "wall clocks",
            WARNING,
            "n2 by at least 3,990",
        ),
    ],
)
def test_each_problem_of_a_cluster_is_found(
    change: Callable[[], dict[str, Finding]], check: str, verdict: Verdict, found: str
) -> None:
    finding = change()[check]
    assert (finding.verdict, found in finding.found) == (verdict, True), finding
    assert finding.advice


def leader_with(**fields: Any) -> NodeStatus:
    """Return a leader that knows this of node 2."""
    return node(1, progress=(PeerProgress(2, 99, 100, "replicate", recently_active=True, **fields),))


@pytest.mark.parametrize(
    ("fields", "verdict", "found"),
    [
        ({"visibility_lag_ms": 900}, WARNING, "n2 shows writes up to 900.0 ms late"),
        ({"visibility_lag_ms": 90, "round_trip_ms": 160}, OK, "at most 90.0 ms"),
        ({"lag_ms": 9_000}, WARNING, "n2's log is 9 s behind"),
    ],
)
def test_a_follower_is_judged_by_time_also_beside_a_dead_one(
    fields: dict[str, float], verdict: Verdict, found: str
) -> None:
    finding = judged(leader_with(**fields), node(2, disk="ok"))["lag"]
    assert (finding.verdict, finding.found) == (verdict, found)
    assert "disk" not in finding.advice


@pytest.mark.parametrize(
    ("minors", "verdict"), [((7, 9), "failed"), ((7, 8), "warning"), ((8, 10), "warning")]
)
def test_nodes_that_refuse_each_other_are_told_the_way_to_upgrade(minors, verdict) -> None:
    old, new = (f"0.{minor}.0" for minor in minors)
    finding = judged(node(1, version=old), node(2, version=old), node(3, version=new))["node versions"]
    assert (finding.verdict, "to 0.8.0 first" in finding.advice) == (verdict, verdict == "failed")


def test_without_a_leader_the_lag_is_unknown() -> None:
    finding = judged(node(2), node(3))["lag"]
    assert (finding.verdict, finding.found) == (Verdict.NOTE, "unknown, because no leader answers")


@pytest.mark.parametrize(("disk", "verdict"), [("slow", WARNING), ("hung", FAILED)])
def test_an_ill_disk_is_named_as_the_cause(disk: str, verdict: Verdict) -> None:
    ill = node(2, disk=disk, disk_wait_ms=6_000)
    findings = judged(leader_with(visibility_lag_ms=6_000), ill, node(3))
    assert (findings["disks"].verdict, findings["disks"].found[:9]) == (verdict, "n2's disk")
    assert findings["lag"].advice == "check n2's disk"
    assert judged(ill, node(3))["leader"].advice.endswith("check n2's disk")


def test_checks_without_the_right_to_see_the_data_are_not_reported_as_ok() -> None:
    found = judged(node(1, role="leader", restricted=True), node(2), node(3))
    assert found["health"].found == "withheld: this user lacks the right status"
    assert {"members", "leader"} < found.keys()
    assert not {"lag", "alarms", "digests", "file sizes"} & found.keys()


@pytest.mark.parametrize(
    ("is_open", "address", "has_tls", "verdict"),
    [
        (False, "10.0.0.1:7001", False, OK),
        (True, "127.0.0.1:7001", False, NOTE),
        (True, "10.0.0.1:7001", True, NOTE),
        (True, "10.0.0.1:7001", False, WARNING),
    ],
)
def test_a_cluster_without_users(is_open: bool, address: str, has_tls: bool, verdict: Verdict) -> None:
    assert access.judge_users(is_open, [address], has_tls).verdict is verdict


@pytest.mark.parametrize(
    ("change", "verdict", "found"),
    [
        ({}, OK, ""),
        ({"listen_client": "0.0.0.0:7001"}, WARNING, "no certificate at 0.0.0.0:7001"),
        ({"listen_peer": "0.0.0.0:7101"}, WARNING, "0.0.0.0:7101, the port for nodes"),
        ({"listen_peer": "0.0.0.0:7101", "tls": Path("certs")}, OK, ""),
        ({"listen_client": "0.0.0.0:7001", "tls": Path("certs"), "client_certificates": False}, WARNING, ""),
        ({"tls": Path("certs"), "tls_optional": True}, WARNING, "tls_optional is on"),
    ],
)
def test_settings_that_let_strangers_in(
    tmp_path: Path, change: dict[str, Any], verdict: Verdict, found: str
) -> None:
    local = {"listen_client": "127.0.0.1:7001", "listen_peer": "127.0.0.1:7101"}
    finding = access.judge_ports(settings_in(tmp_path, 1).model_copy(update=local | change))
    assert (finding.verdict, found in finding.found) == (verdict, True), finding


def test_a_check_that_can_t_be_made_is_a_failure_and_the_others_go_on(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_arguments: object, **_options: object) -> NoReturn:
        raise PermissionError(errno.EACCES, "Permission denied")

    def refuse(*_arguments: object, **_options: object) -> NoReturn:
        raise UnauthenticatedError("this cluster wants a token")

    monkeypatch.setattr(disk.shutil, "disk_usage", fail)
    monkeypatch.setattr(cluster, "ask", refuse)
    code, out, _ = run("doctor", "--data", str(tmp_path), "--url", "127.0.0.1:1", "--json")
    found = {each["check"]: each for each in json.loads(out)["checks"]}
    assert (code, found["disk space"]["found"]) == (1, "Permission denied")
    assert (found["cluster"]["verdict"], found["cluster"]["found"]) == (
        "failed",
        "this cluster wants a token",
    )
    assert {"versions", "memory", "sync latency"} <= found.keys()


def test_without_a_url_it_says_that_it_has_checked_no_store(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RAFTSTATE_URL", raising=False)
    last = json.loads(run("doctor", "--json").out)["checks"][-1]
    assert (last["verdict"], last["found"]) == ("note", "no store was checked")


@pytest.mark.gate
def test_the_exit_code_is_1_if_a_check_failed(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RAFTSTATE_URL", raising=False)
    monkeypatch.setattr(disk, "check_syncs", lambda folder: Finding("sync latency", OK, "quick"))
    monkeypatch.setattr(disk, "judge_space", lambda free, total: Finding("disk space", OK, "much"))
    monkeypatch.setattr(disk, "judge_mount", lambda mount: Finding("file system", OK, "a good one"))
    config = LocalCluster(tmp_path / "c", nodes=1, port=0).config
    write_node_file(tmp_path / "n", "n1", config)
    code, out, _ = run("doctor", "--data", str(tmp_path / "n"), "--json", "--timeout", "0.5")
    said = json.loads(out)
    checks = {each["check"]: each["verdict"] for each in said["checks"]}
    assert (code, said["ok"]) == (0, True), said
    assert {name: checks[name] for name in ("client port", "peer port", "cluster", "file system")} == {
        "client port": "ok",
        "peer port": "ok",
        "cluster": "note",
        "file system": "ok",
    }
    # With --url, the nodes must answer.
    code, out, _ = run("doctor", "--url", config.members[0].client_address, "--timeout", "0.5")
    assert code == 1
    assert b"start its nodes" in out
    (tmp_path / "n" / "node.toml").write_text("speed = 1\n")
    code, out, _ = run("doctor", "--data", str(tmp_path / "n"), "--json")
    assert (code, json.loads(out)["ok"]) == (1, False)
    assert any("there is no such setting" in each["found"] for each in json.loads(out)["checks"])


def test_a_voter_with_a_hung_disk_is_no_spare():
    found = judged(node(1), node(2), node(3, disk="hung"))["members"]
    assert found.verdict is WARNING
    assert "0 more may fail" in found.found
    found = judged(node(1), node(3, disk="hung"))["members"]
    assert (found.verdict, found.advice[:8]) == (FAILED, "start n2")
    assert "no majority" in found.found


def test_the_probe_of_a_hung_disk_ends(tmp_path, monkeypatch):
    healed = threading.Event()
    monkeypatch.setattr(disk, "sync_file", lambda _: healed.wait(5))
    monkeypatch.setattr(disk, "PROBE_S_MAX", 0.01)
    found = disk.check_syncs(tmp_path)
    healed.set()
    assert (found.verdict, found.found[:14]) == (FAILED, "the disk hangs")
