"""Tests a node's owner token. Whoever can read it in the node's files has all rights on the node."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftstate.config.owner_token import NAME, owner_token, read_owner_token
from raftstate.errors import FailedPreconditionError


def test_only_the_owner_of_the_files_can_read_the_token(tmp_path: Path) -> None:
    made = owner_token(tmp_path)
    assert owner_token(tmp_path) == read_owner_token(tmp_path) == made
    assert (tmp_path / NAME).stat().st_mode & 0o777 == 0o600
    assert owner_token(tmp_path.parent) != made
    (tmp_path.parent / NAME).unlink()


def test_a_truncated_token_is_replaced(tmp_path: Path) -> None:
    (tmp_path / NAME).write_text("abc")
    assert len(owner_token(tmp_path)) > 40


def test_a_node_serves_even_if_the_token_can_not_be_written(tmp_path: Path) -> None:
    assert owner_token(tmp_path / "none") == ""
    with pytest.raises(FailedPreconditionError, match="was not started yet"):
        read_owner_token(tmp_path)
