"""A large log is cut before it is rewritten, because appends wait during the copy."""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

import pytest

from raftstate.errors import ClosedError, StorageError
from raftstate.server.node.consensus.driver import Driver
from raftstate.server.node.files.defragment import Defragmenter
from raftstate.server.node.files.erase_files import COPY_BYTES, NodeFiles
from raftstate.server.storage.log.log import LogStore
from raftstate.server.storage.log.writer import LogWriter
from raftstate.server.storage.state.state import StateStore

Done = Callable[[BaseException | None], None]


class Log:
    """A mock of the log and its writer."""

    def __init__(self) -> None:
        self.bytes = COPY_BYTES
        self.first = 10
        self.cut_error: BaseException | None = None
        self.is_closed = False
        self.asked: list[str] = []

    def size_bytes(self) -> int:
        return self.bytes

    def first_index(self) -> int:
        return self.first

    def compact(self, to_index: int, done: Done) -> None:
        self.asked.append(f"cut to {to_index}")
        done(self.cut_error)

    def rewrite(self, done: Done) -> None:
        if self.is_closed:
            raise ClosedError("closed")
        self.asked.append("rewrite")
        done(None)


@pytest.fixture
def log() -> Log:
    return Log()


def rewrite(log: Log, cut_index: int) -> list[BaseException | None]:
    files = NodeFiles(
        cast(Driver, None),
        cast(StateStore, None),
        cast(LogStore, log),
        cast(LogWriter, log),
        cast(Defragmenter, None),
        lambda: cut_index,
    )
    done: list[BaseException | None] = []
    files.rewrite_log(done.append)
    files.close()
    return done


def test_a_small_log_is_copied_without_a_cut(log: Log) -> None:
    assert rewrite(log, 1_000) == [None]
    assert log.asked == ["rewrite"]


def test_a_large_log_is_cut_before_it_is_copied(log: Log) -> None:
    log.bytes += 1
    assert rewrite(log, 1_000) == [None]
    assert log.asked == ["cut to 1000", "rewrite"]


def test_a_large_log_that_can_t_be_cut_is_copied_whole(log: Log) -> None:
    log.bytes += 1
    assert rewrite(log, 9) == [None]
    assert log.asked == ["rewrite"]


def test_a_failed_cut_is_reported(log: Log) -> None:
    log.bytes += 1
    log.cut_error = StorageError("no room")
    assert rewrite(log, 1_000) == [log.cut_error]
    assert log.asked == ["cut to 1000"]


def test_a_writer_that_was_closed_meanwhile_is_reported(log: Log) -> None:
    log.bytes += 1
    log.is_closed = True
    [error] = rewrite(log, 1_000)
    assert isinstance(error, ClosedError)
