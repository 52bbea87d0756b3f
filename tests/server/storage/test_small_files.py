"""A flipped bit in a node's small files is noticed: the error names the file, and says what to do. Files that
the node can do without count as missing."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftstate.config.owner_token import owner_token, read_owner_token
from raftstate.errors import DataLossError, FailedPreconditionError
from raftstate.migrations.data_directory import GIVEN_UP
from raftstate.server.machine.types import Member
from raftstate.server.node.members.founding import begin, read_founding, write_founding
from raftstate.server.node.members.member_cache import note_members, noted_members
from raftstate.server.storage import files
from raftstate.server.storage.directory import (
    DataDirectory,
    Identity,
    decode_identity,
    mark_eio,
    read_eio,
)
from raftstate.server.storage.state.checkpoint import CheckpointRecord
from raftstate.server.storage.state.erased import read_erased, write_erased
from raftstate.server.storage.state.generation import current_generation
from raftstate.server.storage.state.state import StateStore

CLUSTER = 0xC1
ADVICE = "(replace|write that name)"


def flips(path: Path) -> Iterator[int]:
    """Flip the lowest and the highest bit of each byte of a file in turn, and yield the bit's value. The
    highest one makes text unreadable. At the end the file is as before."""
    good = path.read_bytes()
    assert good
    for at, byte in enumerate(good):
        for bit in (1, 128):
            path.write_bytes(b"%b%c%b" % (good[:at], byte ^ bit, good[at + 1 :]))
            yield bit
    path.write_bytes(good)


@pytest.fixture
def node(tmp_path: Path) -> Path:
    identity = Identity(cluster_id=CLUSTER, node_id=1, incarnation=1, name="n1")
    DataDirectory.create(
        tmp_path, identity, lambda path: StateStore.create(path, 1 << 20).close(clean=False)
    ).close()
    write_erased(tmp_path / "state-1", 7)
    write_founding(tmp_path, begin(1, [1, 2]))
    note_members(tmp_path, CLUSTER, [Member(1, 1, "n1", "127.0.0.1:7101", "127.0.0.1:7001")])
    return tmp_path


@pytest.mark.parametrize(
    ("name", "read"),
    [
        ("identity", lambda node: decode_identity(node / "identity")),
        ("CURRENT", current_generation),
        ("state-1/checkpoint", lambda node: CheckpointRecord.read(node / "state-1" / "checkpoint")),
    ],
)
def test_a_flipped_bit_in_a_file_that_a_node_needs_is_reported(
    node: Path, name: str, read: Callable[[Path], object]
) -> None:
    assert read(node)
    for _ in flips(node / name):
        with pytest.raises(DataLossError, match=f"{re.escape(str(node / name))} .*damaged.*{ADVICE}"):
            read(node)
    assert read(node)


@pytest.mark.parametrize(
    ("name", "read", "missing"),
    [
        ("state-1/erased", lambda node: read_erased(node / "state-1"), 0),
        ("founding", read_founding, None),
        ("members", lambda node: noted_members(node, CLUSTER), []),
    ],
)
def test_a_flipped_bit_in_a_file_that_a_node_can_do_without_makes_it_count_as_missing(
    node: Path, name: str, read: Callable[[Path], Any], missing: object
) -> None:
    assert read(node) != missing
    for _ in flips(node / name):
        assert read(node) == missing


def test_a_damaged_owner_s_token_is_replaced_at_the_next_start(node: Path) -> None:
    owner_token(node)
    for bit in flips(node / "owner-token"):
        if bit == 128:  # the other one makes another token, which is as good
            with pytest.raises(FailedPreconditionError, match="owner-token is damaged: start the node again"):
                read_owner_token(node)
            assert owner_token(node) == read_owner_token(node)


def test_the_reason_in_a_marker_can_be_read_although_it_is_damaged(node: Path) -> None:
    mark_eio(node, "the disk failed")
    for _ in flips(node / "eio"):
        assert "disk" in (read_eio(node) or "") or "failed" in (read_eio(node) or "")
    (node / GIVEN_UP).write_bytes(b"there are two \xe3lusters")
    with pytest.raises(FailedPreconditionError, match="there are two"):
        DataDirectory.open(node)


@pytest.mark.parametrize("is_linked", [False, True])
def test_a_large_file_is_freed_piece_by_piece_unless_it_has_another_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_linked: bool
) -> None:
    path, sizes = tmp_path / "large", []
    path.write_bytes(bytes(450))
    if is_linked:
        os.link(path, tmp_path / "kept")
    monkeypatch.setattr(files, "SHRINK_BYTES", 100)
    monkeypatch.setattr(files, "sync_file", lambda descriptor: sizes.append(os.fstat(descriptor).st_size))
    for _ in range(2):
        files.remove_large(path)
    assert sizes == ([] if is_linked else [350, 250, 150])
    assert [file.stat().st_size for file in tmp_path.iterdir()] == ([450] if is_linked else [])
