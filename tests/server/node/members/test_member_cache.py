"""The stored member list, for starts without other information."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from raftstate.server.machine.types import Member
from raftstate.server.node.members import member_cache
from raftstate.server.node.members.member_cache import FILE, note_members, noted_members

MEMBERS = [Member(1, 2, "n1", "h1:1", "h1:2"), Member(4, 1, "n4", "h4:1", "h4:2")]


def test_noted_members_are_returned_only_for_the_same_cluster(tmp_path: Path) -> None:
    assert noted_members(tmp_path, 7) == []
    note_members(tmp_path, 7, MEMBERS)
    assert noted_members(tmp_path, 7) == MEMBERS
    assert noted_members(tmp_path, 8) == []


def test_a_damaged_member_list_counts_as_empty(tmp_path: Path) -> None:
    note_members(tmp_path, 7, MEMBERS)
    path = tmp_path / FILE
    content = bytearray(path.read_bytes())
    for at in range(len(content)):
        path.write_bytes(content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :])
        assert noted_members(tmp_path, 7) == []
    path.write_bytes(b"")
    assert noted_members(tmp_path, 7) == []


@pytest.mark.case(144)
async def test_a_running_node_writes_the_members_in_order_on_a_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads = []

    def write(path: Path, content: bytes) -> None:
        threads.append(threading.current_thread().name)
        path.write_bytes(content)

    monkeypatch.setattr(member_cache, "durable_write", write)
    cache = member_cache.MemberCache(tmp_path, 7)
    cache.note(MEMBERS[:1])
    cache.note(MEMBERS)
    assert cache.members == MEMBERS
    await cache.close()
    assert (noted_members(tmp_path, 7), threads) == (MEMBERS, ["raftstate-members"] * 2)
