"""Runs the commands of a batch, each at most once in its session.

A session's window is the `SESSION_WINDOW` serials from its floor on; see `sessions`. In the log's order:

- A serial below the floor is refused as stale.
- A serial with a stored answer gets that answer.
- A serial beyond the window, or above the floor of a session whose stored answers are too large, is neither
  run nor stored.
- All others run, and their answers are stored, refusals too. Without a session, nothing is stored.

With or without a session, no more commands run once the pairs read for the batch, or repeated in its answers,
exceed their size or number. The first command always runs, so a client can make progress with one command at
a time. A stored answer is always returned in full.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from raftstate.errors import InvariantError
from raftstate.pb.v1.pipeline_pb2 import Command, CommandBatch, EraseCommand, LeaseGrantCommand
from raftstate.pb.v1.txn_pb2 import DeleteCommand
from raftstate.server.machine.commands.budget import answer_bytes, answer_pairs, contains_key
from raftstate.server.machine.commands.checks import BatchCheck
from raftstate.server.machine.commands.simple_txn import SimpleTxn, run_simple
from raftstate.server.machine.commands.step import Step
from raftstate.server.machine.commands.txn import run_txn
from raftstate.server.machine.erasing import erase_alone, erase_deleted
from raftstate.server.machine.keyspace import Keyspace
from raftstate.server.machine.limits import (
    BATCH_ANSWERS_BYTES_MAX,
    BATCH_PAIRS_MAX,
    SESSION_BYTES_MAX,
    SESSION_WINDOW,
)
from raftstate.server.machine.rows.hot_rows import StoredAnswers
from raftstate.server.machine.sessions import Results, Session, without_pairs
from raftstate.server.machine.types import Answer, BatchResult, Code, Fault, LeaseDone, TxnDone

CANCELLED = Fault(
    Code.CANCELLED, "the client gave this serial up before it was run; it never will be", "serial"
)
_SERIAL_END = 1 << 64


class LogPosition(msgspec.Struct, frozen=True):
    """The position of a batch in the log, and its time.

    `item`: the number of the batch in its entry.
    """

    cluster_id: int
    index: int
    item: int
    lease_clock_ms: int


def run_batch(
    keyspace: Keyspace,
    at: LogPosition,
    batch: CommandBatch,
    checked: BatchCheck,
    session: Session | None,
    results: Results,
) -> tuple[BatchResult, StoredAnswers]:
    """Run the commands of a batch in their order.

    Every command of the store passes through this loop. It is one long function so that a plain put needs no
    further call.

    Args:
        keyspace: the keys that the commands read and write.
        at: the batch's position in the log.
        batch: the parsed batch.
        checked: the result of its checks.
        session: the batch's session, with the batch's floor applied; None: it has none.
        results: the session's stored answers to the batch's serials, including serials just given up.

    Returns:
        The result of the batch, and the new answers to store in the session.
    """
    if session is None:
        floor = 0
        window_end = _SERIAL_END
        room_bytes = BATCH_ANSWERS_BYTES_MAX
    else:
        floor = session.floor
        window_end = session.floor + SESSION_WINDOW
        room_bytes = SESSION_BYTES_MAX - session.stored_bytes
    faults = checked.faults
    budget = keyspace.budget
    budget.begin_batch()

    # The most common batch has only new puts that nothing can refuse. It needs none of the checks below.
    has_only_puts = 0 < len(checked.pairs) == len(checked.serials)
    may_be_refused = faults or keyspace.requires_needs or room_bytes < 0
    if (
        has_only_puts
        and not may_be_refused
        and floor <= min(checked.serials)
        and max(checked.serials) < window_end
        and results.keys().isdisjoint(checked.serials)
    ):
        return _put_all(keyspace, checked)

    # A put that returns no previous pair needs no `Answer`, only its serial and its revision.
    put_serials: list[int] = []
    put_revisions: list[int] = []
    answers: list[Answer] = []  # of all other commands that run now
    redacted: dict[int, Answer] = {}  # by serial: stored in place of an answer that contains an erased key
    not_run = BatchResult([], [], [])  # repeated answers, and refusals for lack of room
    repeated_bytes = 0
    repeated_pairs = 0
    has_many_pairs = False
    for position, command in enumerate(batch.commands[:]):  # a loop over the field itself is slower
        serial = command.serial

        # 1. Repeat a stored answer, or refuse a stale serial.
        if serial in results or serial < floor:
            pair_bytes, pair_count = _repeat(not_run, serial, results.get(serial), keyspace.revision, floor)
            repeated_bytes += pair_bytes
            repeated_pairs += pair_count
            has_many_pairs = budget.has_many_pairs(repeated_pairs)
            continue

        # 2. Refuse the command if there is no room for its answer.
        new_bytes = budget.answer_bytes
        is_batch_full = has_many_pairs or repeated_bytes + new_bytes > BATCH_ANSWERS_BYTES_MAX
        is_session_full = new_bytes > room_bytes and serial > floor
        if is_batch_full or is_session_full or serial >= window_end:
            if is_batch_full or session is None:
                fault = _full_fault(session, has_many_pairs)
            else:
                fault = _window_fault(serial, session)
            not_run.answers.append(Answer(serial, keyspace.revision, fault))
            continue

        # 3. Run it.
        if position in faults:
            answer = Answer(serial, keyspace.revision, faults[position])
        elif position in checked.renewals:
            answer = _renew(keyspace, at, serial, checked.renewals[position])
        elif command.HasField("put"):
            put = command.put
            key = put.key
            needs = put.needs
            refusal = None
            if needs or keyspace.requires_needs:
                refusal = keyspace.check_needs(key, needs)
            outcome = refusal or keyspace.put(key, put.value, put.prev_kv, put.lease)
            if outcome is None:
                put_serials.append(serial)
                put_revisions.append(keyspace.revision)
                continue
            if isinstance(outcome, Fault):
                answer = Answer(serial, keyspace.revision, outcome)
            else:
                answer = Answer(serial, keyspace.revision, prev_kvs=[outcome])
        elif command.HasField("erase"):
            answer = _erase(keyspace, serial, command.erase)
            redacted |= _answers_without_key(command.erase.key, answers)
        else:
            answer = _run(keyspace, at, command, checked.simple.get(position))
            if keyspace.to_erase:
                for key in erase_deleted(keyspace):
                    redacted |= _answers_without_key(key, (*answers, answer))
        has_many_pairs = budget.has_many_pairs(repeated_pairs)
        answers.append(answer)

    answers_to_store = [redacted.get(answer.serial, answer) for answer in answers]
    result = BatchResult(
        put_serials + not_run.serials, put_revisions + not_run.revisions, answers + not_run.answers
    )
    return result, StoredAnswers(put_serials, put_revisions, answers_to_store)


def _put_all(keyspace: Keyspace, checked: BatchCheck) -> tuple[BatchResult, StoredAnswers]:
    serials = checked.serials
    first = keyspace.revision + 1
    keyspace.put_all(checked.pairs)
    revisions = list(range(first, keyspace.revision + 1))
    return BatchResult(serials, revisions, []), StoredAnswers(serials, revisions, [])


def give_up(session: Session, results: Results, serials: Iterable[int], revision: int) -> list[Answer]:
    """Make sure that serials that have not run never will. Those below the floor are stale anyway.

    `results`: the session's answers to these serials. Returns the answers that were added there.
    """
    added = []
    for serial in serials:
        if serial >= session.floor and serial not in results:
            answer = Answer(serial, revision, CANCELLED)
            results[serial] = answer
            added.append(answer)
    return added


def window_refusal(session: Session, serials: Iterable[int]) -> Fault | None:
    """Return a refusal if one of the serials to give up lies beyond the window, because it could not be
    stored.
    """
    highest = max(serials, default=0)
    return _window_fault(highest, session) if highest >= session.floor + SESSION_WINDOW else None


def stale_fault(serial: int, floor: int) -> Fault:
    """Return the refusal of a serial whose answer the client no longer waits for."""
    return Fault(
        Code.STALE, f"serial {serial} lies below the session's floor of {floor}; not run now", "serial"
    )


def is_not_run(fault: Fault) -> bool:
    """Return whether a command without a session was left out, because its batch's answers were full."""
    return fault in (_full_fault(None, False), _full_fault(None, True))


def _full_fault(session: Session | None, has_many_pairs: bool) -> Fault:
    code = Code.RESOURCE_EXHAUSTED if session is None else Code.WINDOW
    if has_many_pairs:
        return Fault(
            code,
            f"the pairs read or repeated for this batch are more than {BATCH_PAIRS_MAX // 2}; not run; send "
            "it first in a batch",
        )
    return Fault(
        code,
        f"the previous pairs read or repeated for this batch have more than {BATCH_ANSWERS_BYTES_MAX} bytes; "
        "not run; send it first in a batch",
        "prev_kv",
    )


def _window_fault(serial: int, session: Session) -> Fault:
    if serial >= session.floor + SESSION_WINDOW:
        message = (
            f"serial {serial} lies {SESSION_WINDOW} or more above the session's floor of {session.floor}"
        )
    else:
        message = f"the session's stored answers have more than {SESSION_BYTES_MAX} bytes"
    return Fault(
        Code.WINDOW, f"{message}; not run; await the answer to serial {session.floor} first", "serial"
    )


def _repeat(
    repeated: BatchResult, serial: int, stored: int | Answer | None, revision: int, floor: int
) -> tuple[int, int]:
    """Add the stored answer of a serial to the answers. Return the (size, number) of its pairs."""
    if isinstance(stored, int):
        repeated.serials.append(serial)
        repeated.revisions.append(stored)
        return 0, 0
    answer = stored or Answer(serial, revision, stale_fault(serial, floor))
    repeated.answers.append(answer)
    return answer_bytes(answer), len(answer_pairs(answer))


def _run(keyspace: Keyspace, at: LogPosition, command: Command, simple: SimpleTxn | None) -> Answer:
    """Run any other command. `simple`: the same command, if it is a simple transaction."""
    txn_done = None if simple is None else run_simple(keyspace, simple)
    if txn_done is not None:
        return _answer_txn(keyspace, command.serial, txn_done)
    operation = command.WhichOneof("op")
    done: Answer | Fault
    match operation:
        case "delete":
            done = _delete(keyspace, command.serial, command.delete)
        case "txn":
            txn = run_txn(keyspace, command.txn)
            done = txn if isinstance(txn, Fault) else _answer_txn(keyspace, command.serial, txn)
        case "compact":
            done = compact(keyspace, command.compact.revision) or Answer(command.serial, keyspace.revision)
        case "raise_revision":
            fault = keyspace.raise_revision(command.raise_revision.revision)
            done = fault or Answer(command.serial, keyspace.revision)
        case "lease_grant":
            done = _grant(keyspace, at, command.serial, command.lease_grant)
        case "lease_revoke":
            done = _revoke(keyspace, command.serial, command.lease_revoke.id)
        case _:
            raise InvariantError(f"the operation {operation} passed its check, and nothing runs it")
    return Answer(command.serial, keyspace.revision, done) if isinstance(done, Fault) else done


def _answer_txn(keyspace: Keyspace, serial: int, done: TxnDone) -> Answer:
    keyspace.txns += 1
    if not done.succeeded:
        keyspace.failed_keys.append(keyspace.failed_compare)
    return Answer(serial, keyspace.revision, txn=done)


def _delete(keyspace: Keyspace, serial: int, command: DeleteCommand) -> Answer | Fault:
    if command.range_end and not command.prev_kv:
        count = keyspace.delete_range(command.key, command.range_end)
        return count if isinstance(count, Fault) else Answer(serial, keyspace.revision, deleted=count)
    step = Step(keyspace, reads_tables=bool(command.range_end))
    done = step.delete(command.key, command.range_end, command.prev_kv)
    if isinstance(done, Fault):
        return done
    deleted, pairs = done
    return Answer(serial, keyspace.revision, deleted=deleted, prev_kvs=pairs)


def _erase(keyspace: Keyspace, serial: int, command: EraseCommand) -> Answer:
    if command.keep_other_history:
        was_there = erase_alone(keyspace, command.key)
    else:
        was_there = keyspace.erase(command.key)
        keyspace.compacted_revision = keyspace.revision
    return Answer(serial, keyspace.revision, deleted=int(was_there))


def _answers_without_key(key: bytes, answers: Iterable[Answer]) -> dict[int, Answer]:
    """Return, by serial, the answers to store in place of those that contain a key erased later in the batch.

    The original answers are still sent, this once.
    """
    return {answer.serial: without_pairs(answer) for answer in answers if contains_key(answer, (key,))}


def compact(keyspace: Keyspace, revision: int) -> Fault | None:
    """Forget the history before a revision, or return why that is refused."""
    lowest = keyspace.compacted_revision + 1
    if lowest <= revision <= keyspace.revision:
        keyspace.compacted_revision = revision
        return None
    why = "lies in the future" if revision > keyspace.revision else "is compacted already"
    valid = f"{lowest} to {keyspace.revision}" if lowest <= keyspace.revision else "none until the next write"
    return Fault(
        Code.OUT_OF_RANGE, f"revision {revision} {why}; nothing compacted; valid are {valid}", "revision"
    )


def _grant(keyspace: Keyspace, at: LogPosition, serial: int, command: LeaseGrantCommand) -> Answer | Fault:
    id = command.id or keyspace.leases.choose_id(at.cluster_id, at.index, at.item, serial)
    lease = keyspace.leases.grant(id, at.lease_clock_ms, command.ttl_ms)
    if isinstance(lease, Fault):
        return lease
    return Answer(serial, keyspace.revision, lease=LeaseDone(lease.id, lease.ttl_ms))


def _renew(keyspace: Keyspace, at: LogPosition, serial: int, id: int) -> Answer:
    lease = keyspace.leases.find_to_renew_or_end(id)
    if isinstance(lease, Fault):
        return Answer(serial, keyspace.revision, lease)
    keyspace.leases.renew(lease, at.lease_clock_ms)
    keyspace.renewals += 1
    return Answer(serial, keyspace.revision, lease=LeaseDone(lease.id, lease.ttl_ms))


def _revoke(keyspace: Keyspace, serial: int, id: int) -> Answer | Fault:
    lease = keyspace.leases.find_to_renew_or_end(id)
    if isinstance(lease, Fault):
        return lease
    fault = keyspace.budget.count_lease_keys(lease.key_count, lease.extra_weight)
    if fault is not None:
        return fault
    step = Step(keyspace, reads_tables=False)
    deleted = step.revoke(lease)
    return Answer(serial, keyspace.revision, deleted=deleted)
