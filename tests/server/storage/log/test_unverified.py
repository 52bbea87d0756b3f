"""The part of the log that opening leaves unverified: when it is verified, and what waits for that."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from raftstate.errors import ClosedError, DataLossError, StorageError
from raftstate.server.raft.errors import Damaged
from raftstate.server.raft.types import HardState
from raftstate.server.storage.directory import read_eio
from raftstate.server.storage.log import unverified
from raftstate.server.storage.log.log import LogStore
from tests.server.storage.log_damage import closed_log, damage, large, spoil_head
from tests.server.storage.log_helpers import MAP_BYTES, NO_LIMIT, content, put, reopen, run


def opened(path: Path, verify_after: int) -> LogStore:
    return LogStore.open(path, map_bytes=MAP_BYTES, verify_after=verify_after)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """The path of a closed log with entries 1 to 40, all of them committed."""
    closed_log(tmp_path / "log", [large(index) for index in range(1, 41)], HardState(1, 1, 40))
    return tmp_path / "log"


def test_an_opening_verifies_the_records_after_an_index_and_leaves_the_rest_for_later(path: Path) -> None:
    damage(path, b"<003>", b"<???>")
    damage(path, b"<033>", b"<???>")
    log = opened(path, 30)
    assert log.damaged == (33,)
    assert log._window.first_index > 33
    assert log.verify_rest() == (3,)
    log.note_damage(3)
    assert log.damaged == (3, 33)
    assert log.verify_rest() == (3,)
    log.close()


def test_an_unverified_record_is_verified_when_it_is_read(path: Path) -> None:
    damage(path, b"<003>", b"<???>")
    log = opened(path, 40)
    assert (log.damaged, log._window.first_index) == ((), 41)
    assert log.entries(4, 41, NO_LIMIT) == [large(index) for index in range(4, 41)]
    assert log.term(40) == 1
    with pytest.raises(Damaged):
        log.entries(1, 41, NO_LIMIT)
    assert log.damaged == (3,)
    log.close()


def test_a_log_without_records_behind_its_boundary_has_nothing_left_to_verify(path: Path) -> None:
    log = reopen(path)
    cut = log.compact(40, 100)
    assert cut is not None
    log.publish(cut)
    log.close()
    log = opened(path, 40)
    assert log.verify_rest() == ()
    put(log, run(41, 42))
    log.close()


REMOVALS: dict[str, Callable[[LogStore], object]] = {
    "compact": lambda log: log.compact(5, 100),
    "reset": lambda log: log.reset(HardState(2, 0, 50), 50, 2),
    "rewrite": lambda log: log.rewrite(),
    "refill": lambda log: log.refill([large(3)], None),
    "truncate": lambda log: log.write(None, [large(41)]),
}


@pytest.mark.case(85)
@pytest.mark.parametrize("removal", REMOVALS)
def test_no_record_is_removed_before_its_pages_are_verified(path: Path, removal: str) -> None:
    spoil_head(path, 3)
    with pytest.raises(DataLossError, match="overflow page"):
        reopen(path)
    log = opened(path, 30)
    held = content(log)
    put(log, [large(41)])  # an append removes nothing
    for _ in range(2):
        with pytest.raises(StorageError, match="this node's log is damaged") as raised:
            REMOVALS[removal](log)
        assert raised.value.detail["distrust"] == "log"
    assert content(log) == (held[0], held[1], [*held[2], large(41)])
    log.close()
    log.close()
    assert "overflow page" in (read_eio(path.parent) or "")


@pytest.mark.parametrize("index", [3, 33])
def test_an_opening_checks_the_pages_of_the_records_that_it_verifies(path: Path, index: int) -> None:
    spoil_head(path, index)
    if index > 30:
        with pytest.raises(DataLossError, match="overflow page"):
            opened(path, 30)
    else:
        opened(path, 30).close()


def test_the_rest_is_verified_as_it_was_at_the_opening_despite_later_writes(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cut = (log := reopen(path)).compact(20, 100)  # leaves pages behind that are free
    assert cut is not None
    log.publish(cut)
    log.close()
    damage(path, b"<025>", b"<???>")
    log = opened(path, 40)
    written = iter(range(41, 1_000))

    def write(_: float) -> None:
        put(log, [large(next(written))])

    monkeypatch.setattr(unverified, "_STEPS_AT_ONCE", 1)
    monkeypatch.setattr(unverified.time, "sleep", write)
    assert log.verify_rest() == (25,)
    assert next(written) > 70
    log.close()
    log = reopen(path)
    assert log.damaged == (25,)
    log.close()


def test_a_removal_does_not_wait_for_the_pauses_of_the_verification(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = opened(path, 40)
    paused, go_on = threading.Event(), threading.Event()
    pauses = []

    def sleep(seconds: float) -> None:
        pauses.append(seconds)
        paused.set()
        assert go_on.wait(10)

    monkeypatch.setattr(unverified, "_STEPS_AT_ONCE", 1)
    monkeypatch.setattr(unverified.time, "sleep", sleep)
    verifying = threading.Thread(target=log.verify_rest)
    verifying.start()
    assert paused.wait(10)
    cuts = []
    cutting = threading.Thread(target=lambda: cuts.append(log.compact(20, 100)))
    cutting.start()
    while log._unverified is not None and not log._unverified._hurried:
        pass
    go_on.set()
    cutting.join(10)
    verifying.join(10)
    assert len(pauses) == 1
    assert cuts[0] is not None
    log.publish(cuts[0])
    assert content(log)[1:] == (21, [large(index) for index in range(21, 41)])
    log.close()


def test_the_verification_can_be_stopped_but_a_removal_still_needs_it(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unverified, "_STEPS_AT_ONCE", 1)
    spoil_head(path, 3)
    log = opened(path, 40)
    log.stop_verifying()
    with pytest.raises(ClosedError):
        log.verify_rest()
    with pytest.raises(StorageError, match="this node's log is damaged"):
        log.compact(20, 100)
    log.close()
