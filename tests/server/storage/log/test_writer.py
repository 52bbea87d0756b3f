"""The log's thread: group commit, order, failures, compaction between appends."""

from __future__ import annotations

import errno
import queue
from collections.abc import Callable
from pathlib import Path

import lmdb
import pytest

from raftstate.errors import ClosedError, InvariantError, StorageError
from raftstate.server.raft.types import Entry, EntryType, HardState
from raftstate.server.storage.files import is_full
from raftstate.server.storage.log import writer as log_writer
from raftstate.server.storage.log.writer import COMPACTION_SLICE_ENTRIES, LogWriter, merge_entries
from tests.server.storage.log_helpers import content, entry, new_log, put, reopen, run
from tests.server.storage.log_loop import HeldCommits, Loop, transaction_id


def test_an_append_is_published_before_it_is_reported(loop: Loop) -> None:
    seen = []
    loop.writer.append(HardState(1, 1, 0), run(1, 2), lambda error: seen.append((error, content(loop.log))))
    loop.posted.get(timeout=30)()
    assert seen == [(None, (HardState(1, 1, 0), 1, run(1, 2)))]


def test_all_waiting_appends_are_written_in_one_transaction_and_reported_in_order(
    loop: Loop, held: HeldCommits
) -> None:
    loop.append("first", run(1, 1), HardState(1, 1, 0))
    held.wait_for_one()
    before = transaction_id(loop.log)
    for index in range(2, 102):
        loop.append(str(index), run(index, index))
    held.release(2)
    assert loop.run_until(101) == [("first", None)] + [(str(index), None) for index in range(2, 102)]
    assert held.commits == 2
    assert transaction_id(loop.log) == before + 2
    assert content(loop.log) == (HardState(1, 1, 0), 1, run(1, 101))


@pytest.mark.case(8)
def test_later_truncations_of_a_group_replace_earlier_entries(loop: Loop, held: HeldCommits) -> None:
    loop.append("hold", run(1, 3), HardState(1, 1, 0))
    held.wait_for_one()
    loop.append("a", run(4, 9), HardState(2, 0, 1))
    loop.append("b", run(7, 8, term=3), HardState(3, 2, 1))
    loop.append("c", [])
    loop.append("d", run(9, 9, term=3), HardState(3, 2, 2))
    held.release(2)
    assert loop.run_until(5) == [(name, None) for name in ("hold", "a", "b", "c", "d")]
    assert held.commits == 2
    expected = (HardState(3, 2, 2), 1, run(1, 6) + run(7, 9, term=3))
    assert content(loop.log) == expected
    loop.close()
    again = reopen(loop.path)
    assert content(again) == expected
    again.close()


@pytest.mark.parametrize(
    ("waiting", "more", "merged"),
    [
        ([], run(5, 6), run(5, 6)),
        (run(5, 6), run(7, 8), run(5, 8)),
        (run(5, 9), run(7, 7, term=2), run(5, 6) + run(7, 7, term=2)),
        (run(5, 9), run(5, 5, term=2), run(5, 5, term=2)),
        (run(5, 9), run(3, 4, term=2), run(3, 4, term=2)),
    ],
)
def test_merged_appends_equal_appends_that_are_written_one_after_the_other(
    waiting: list[Entry], more: list[Entry], merged: list[Entry]
) -> None:
    merge_entries(waiting, more)
    assert waiting == merged


def test_appends_with_a_gap_between_them_are_refused() -> None:
    with pytest.raises(InvariantError, match="entries from 8 on leave a gap after 6"):
        merge_entries(run(5, 6), run(8, 8))


def test_a_change_of_only_the_commit_index_waits_for_the_next_write(loop: Loop) -> None:
    loop.append("entries", run(1, 5), HardState(1, 1, 0))
    loop.run_until(1)
    before = transaction_id(loop.log)
    loop.append("commit", [], HardState(1, 1, 3))
    assert loop.run_until(2)[1] == ("commit", None)
    assert (transaction_id(loop.log), loop.log.last_hard_state) == (before, HardState(1, 1, 0))
    loop.append("more", run(6, 6))
    loop.run_until(3)
    assert (transaction_id(loop.log), loop.log.last_hard_state) == (before + 1, HardState(1, 1, 3))


def test_a_waiting_commit_index_is_written_at_the_close(loop: Loop) -> None:
    loop.append("entries", run(1, 5), HardState(1, 1, 0))
    loop.run_until(1)
    loop.append("commit", [], HardState(1, 1, 3))
    loop.run_until(2)
    assert loop.log.last_hard_state == HardState(1, 1, 0)
    loop.close()
    again = reopen(loop.path)
    assert again.last_hard_state == HardState(1, 1, 3)
    again.close()


@pytest.mark.case(1)
def test_a_vote_or_term_alone_is_written_at_once(loop: Loop) -> None:
    for hard_state in (HardState(1, 0, 0), HardState(1, 2, 0), HardState(2, 2, 0)):
        before = transaction_id(loop.log)
        loop.append("vote", [], hard_state)
        loop.run_until(len(loop.reports) + 1)
        assert (transaction_id(loop.log), loop.log.last_hard_state) == (before + 1, hard_state)


@pytest.mark.case(6)
@pytest.mark.case(53)
def test_a_failed_write_fails_all_waiting_and_all_later_ones(
    loop: Loop, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop.append("good", run(1, 2), HardState(1, 1, 0))
    loop.run_until(1)
    held = loop.hold_commits(monkeypatch)
    held.error = OSError(errno.EIO, "Input/output error")
    loop.append("failing", run(3, 3))
    held.wait_for_one()
    loop.append("waiting", run(4, 4))
    loop.append("commit", [], HardState(1, 1, 1))
    held.release()
    loop.run_until(4)
    held.error = None
    held.release(10)
    loop.append("later", run(3, 3))
    reports = loop.run_until(5)
    assert [name for name, _ in reports] == ["good", "failing", "waiting", "commit", "later"]
    assert [type(error) for _, error in reports] == [type(None)] + [StorageError] * 4
    assert all("Input/output error" in str(error) for _, error in reports[1:])
    assert content(loop.log) == (HardState(1, 1, 0), 1, run(1, 2))
    assert held.commits == 0


def full() -> OSError:
    return OSError(errno.ENOSPC, "No space left on device")


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_writer, "FULL_RETRY_S", 0.01)


@pytest.mark.case(6)
@pytest.mark.case(51)
@pytest.mark.case(52)
@pytest.mark.usefixtures("impatient")
def test_on_a_full_disk_the_same_group_is_tried_until_there_is_room_and_later_ones_wait(
    loop: Loop, held: HeldCommits
) -> None:
    held.error = full()
    loop.now_ns = 1_000
    loop.append("first", run(1, 2), HardState(1, 1, 0))
    loop.now_ns = 2_000
    for number in range(3):
        held.wait_for_one()
        if number == 1:
            loop.append("second", run(3, 3), HardState(2, 2, 1))
            assert "No space left on device" in (loop.writer.full or "")
        held.release()
    held.wait_for_one()
    assert loop.posted.empty()
    assert loop.reports == []
    assert loop.writer.outstanding_since_ns == 1_000
    held.error = None
    held.release(2)
    assert loop.run_until(2) == [("first", None), ("second", None)]
    assert held.commits == 2
    assert loop.writer.full is None
    assert content(loop.log) == (HardState(2, 2, 1), 1, run(1, 3))


@pytest.mark.case(51)
@pytest.mark.usefixtures("impatient")
def test_writes_that_a_full_disk_has_delayed_are_durable_once_they_are_reported(
    loop: Loop, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop.reserves = 1
    commit = loop.log._commit
    refusals = [full(), full(), full()]

    def full_at_first(txn: lmdb.Transaction[memoryview]) -> None:
        if refusals:
            txn.abort()
            raise refusals.pop()
        commit(txn)

    monkeypatch.setattr(loop.log, "_commit", full_at_first)
    loop.append("first", run(1, 2), HardState(1, 1, 0))
    loop.append("second", run(3, 3), HardState(1, 1, 2))
    assert loop.run_until(2) == [("first", None), ("second", None)]
    loop.close()
    again = reopen(loop.path)
    assert content(again) == (HardState(1, 1, 2), 1, run(1, 3))
    again.close()


@pytest.mark.usefixtures("impatient")
def test_reserved_space_is_released_before_a_write_waits_for_room(
    loop: Loop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_writer, "FULL_RETRY_S", 1_000)
    loop.reserves = 1
    held = loop.hold_commits(monkeypatch)
    held.error = full()
    loop.append("vote", [], HardState(1, 1, 0))
    held.wait_for_one()
    held.release()
    held.wait_for_one()
    held.error = None
    held.release()
    assert loop.run_until(1) == [("vote", None)]
    assert loop.log.last_hard_state == HardState(1, 1, 0)


@pytest.mark.case(51)
@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("later", [[], ["later"]], ids=["one group", "two groups"])
def test_a_compaction_may_make_the_room_that_groups_wait_for(
    loop: Loop, monkeypatch: pytest.MonkeyPatch, later: list[str]
) -> None:
    loop.append("entries", run(1, 9), HardState(1, 1, 5))
    loop.run_until(1)
    held = loop.hold_commits(monkeypatch)
    held.error = full()
    loop.append("waiting", run(10, 10), HardState(1, 1, 6))
    held.wait_for_one()
    for name in later:
        loop.append(name, run(11, 11), HardState(1, 1, 7))
    # The log is compacted up to the applied index, which is beyond the commit index of the waiting groups.
    loop.writer.compact(8, loop.report("compacted"))
    held.release()
    held.wait_for_one()  # the commit of the compaction, which comes before the next attempt
    held.error = None
    held.release(2 + len(later))
    reports = loop.run_until(3 + len(later))
    assert reports[1:] == [(name, None) for name in ("compacted", "waiting", *later)]
    assert content(loop.log) == (HardState(1, 1, 8), 9, run(9, 10 + len(later)))


@pytest.mark.usefixtures("impatient")
def test_a_compaction_that_meets_a_full_disk_reports_it_and_the_writer_continues(
    loop: Loop, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop.append("entries", run(1, 9), HardState(1, 1, 9))
    loop.run_until(1)
    held = loop.hold_commits(monkeypatch)
    held.error = full()
    held.release()
    loop.writer.compact(5, loop.report("compacted"))
    _, error = loop.run_until(2)[1]
    assert isinstance(error, StorageError)
    assert is_full(error)
    held.error = None
    held.release()
    loop.append("more", run(10, 10))
    assert loop.run_until(3)[2] == ("more", None)


@pytest.mark.usefixtures("impatient")
def test_writes_that_wait_for_room_fail_when_the_writer_is_closed(loop: Loop, held: HeldCommits) -> None:
    held.error = full()
    held.release(1_000)
    loop.append("first", run(1, 1))
    held.wait_for_one()
    loop.append("second", run(2, 2))
    loop.writer.close()
    reports = loop.run_until(2)
    assert [name for name, _ in reports] == ["first", "second"]
    assert all("No space left" in str(error) for _, error in reports)
    assert content(loop.log) == (HardState(), 1, [])


def test_a_write_that_breaks_an_invariant_stops_the_writer(loop: Loop) -> None:
    loop.append("good", run(1, 2), HardState(5, 1, 2))
    loop.run_until(1)
    loop.append("backwards", run(3, 3), HardState(4, 1, 2))
    loop.run_until(2)
    loop.append("later", run(3, 3))
    reports = loop.run_until(3)
    assert isinstance(reports[1][1], InvariantError)
    assert isinstance(reports[2][1], StorageError)
    assert "the term went back from 5 to 4" in str(reports[2][1])
    assert content(loop.log) == (HardState(5, 1, 2), 1, run(1, 2))


def test_the_start_of_the_oldest_outstanding_append_is_known(
    loop: Loop, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert loop.writer.outstanding_since_ns is None
    held = loop.hold_commits(monkeypatch)
    loop.now_ns = 1_000
    loop.append("a", run(1, 1))
    held.wait_for_one()
    loop.now_ns = 2_000
    loop.append("b", run(2, 2))
    assert loop.writer.outstanding_since_ns == 1_000
    held.release()
    loop.run_until(1)
    assert loop.writer.outstanding_since_ns == 2_000
    held.release()
    loop.run_until(2)
    assert loop.writer.outstanding_since_ns is None


def test_a_durable_append_is_not_outstanding_even_if_the_loop_has_not_heard_of_it(loop: Loop) -> None:
    loop.now_ns = 1_000
    loop.append("a", run(1, 1))
    report = loop.posted.get(timeout=30)
    assert loop.reports == []
    assert loop.writer.outstanding_since_ns is None
    report()
    assert loop.reports == [("a", None)]


def test_an_append_that_waited_for_an_earlier_one_is_outstanding_since_the_end_of_that_one(
    loop: Loop, held: HeldCommits
) -> None:
    loop.now_ns = 1_000
    loop.append("a", run(1, 1))
    held.wait_for_one()
    loop.append("b", run(2, 2))
    loop.now_ns = 5_000
    held.release()
    held.wait_for_one()
    assert loop.writer.outstanding_since_ns == 5_000
    held.release()


def test_large_appends_are_split_into_several_transactions(
    loop: Loop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_writer, "GROUP_BYTES_MAX", 2_500)
    held = loop.hold_commits(monkeypatch)
    loop.append("first", run(1, 1))
    held.wait_for_one()
    for index in range(2, 8):
        loop.append(f"{index}", [Entry(index, 1, EntryType.NORMAL, b"v" * 1_000)])
    written = []
    for _ in range(2):
        held.release()
        held.wait_for_one()
        written.append(loop.writer.writing_bytes)
    held.release()
    assert [name for name, _ in loop.run_until(7)] == ["first", *"234567"]
    assert written == [3_000, 3_000]
    assert held.commits == 3


def test_a_compaction_runs_in_slices_with_appends_between_them(
    loop: Loop, monkeypatch: pytest.MonkeyPatch
) -> None:
    last = 2 * COMPACTION_SLICE_ENTRIES + 10
    loop.append("entries", run(1, last), HardState(1, 1, last))
    loop.run_until(1)
    held = loop.hold_commits(monkeypatch)
    loop.writer.compact(last - 5, loop.report("compacted"))
    held.wait_for_one()
    loop.append("between", run(last + 1, last + 1))
    held.release(4)
    assert loop.run_until(3)[1:] == [("between", None), ("compacted", None)]
    assert held.commits == 4
    assert content(loop.log) == (HardState(1, 1, last), last - 4, run(last - 4, last + 1))
    loop.writer.compact(10, loop.report("compacted before"))
    assert loop.run_until(4)[3] == ("compacted before", None)


def test_a_compaction_that_is_refused_leaves_the_writer_usable(loop: Loop) -> None:
    loop.writer.compact(7, loop.report("compacted"))
    loop.run_until(1)
    loop.append("entries", run(1, 1))
    (_, refused), written = loop.run_until(2)
    assert isinstance(refused, InvariantError)
    assert written == ("entries", None)


def test_a_waiting_commit_index_survives_a_compaction(loop: Loop) -> None:
    loop.append("entries", run(1, 9), HardState(1, 1, 0))
    loop.run_until(1)
    loop.append("commit", [], HardState(1, 1, 8))
    loop.writer.compact(6, loop.report("compacted"))
    loop.run_until(3)
    assert loop.log.last_hard_state == HardState(1, 1, 6)
    loop.append("more", run(10, 10))
    loop.run_until(4)
    assert loop.log.last_hard_state == HardState(1, 1, 8)


def test_a_close_writes_the_waiting_appends_and_then_refuses_new_ones(loop: Loop, held: HeldCommits) -> None:
    loop.append("a", run(1, 1))
    held.wait_for_one()
    loop.append("b", run(2, 2))
    held.release(2)
    loop.writer.close()
    assert loop.reports == []
    assert loop.run_until(2) == [("a", None), ("b", None)]
    with pytest.raises(ClosedError):
        loop.append("c", run(3, 3))
    with pytest.raises(ClosedError):
        loop.writer.compact(1, loop.report("compacted"))
    loop.writer.close()


def test_a_close_raises_the_error_of_a_failed_last_write(loop: Loop, monkeypatch: pytest.MonkeyPatch) -> None:
    loop.append("entries", run(1, 5), HardState(1, 1, 0))
    loop.run_until(1)
    loop.append("commit", [], HardState(1, 1, 3))
    loop.run_until(2)
    held = loop.hold_commits(monkeypatch)
    held.error = OSError(errno.ENOSPC, "No space left on device")
    held.release()
    with pytest.raises(StorageError, match="No space left on device"):
        loop.writer.close()
    loop.writer.close()


def test_a_writer_knows_the_hard_state_of_an_existing_log(tmp_path: Path) -> None:
    log = new_log(tmp_path / "log")
    put(log, [entry(1, term=3)], HardState(3, 1, 0))
    posted: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
    writer = LogWriter(log, posted.put, clock_ns=lambda: 0)
    reports: list[BaseException | None] = []
    writer.append(HardState(2, 1, 0), [], reports.append)
    posted.get(timeout=30)()
    assert isinstance(reports[0], InvariantError)
    writer.close()
    log.close()
