"""The ledger of writes without a network: serials, floor, window, batches and resends."""

from __future__ import annotations

import asyncio

import pytest

from raftstate.client.batching.ledger import LINGER_S, SESSION_REFRESH_S, Advice, Ledger, Write
from raftstate.client.txn import TxnCommand
from raftstate.errors import ClosedError, DeadlineError, IndefiniteError, NoLeaderError, SessionExpiredError
from raftstate.pb.v1 import common_pb2, pipeline_pb2, txn_pb2
from raftstate.protocol.operations import Delete, Put, RenewLease
from raftstate.protocol.types import DeleteResult, PutResult

SESSION = common_pb2.SessionId(index=7, nonce=9)
NOW = 100.0
DEADLINE = 105.0


def write(operation: Put | Delete | None = None, *, deadline: float = DEADLINE) -> Write:
    future = asyncio.get_running_loop().create_future()
    return Write(future, operation or Put("k", b"v"), deadline, 5.0)


def add(ledger: Ledger, count: int, value: bytes = b"v") -> list[Write]:
    writes = [write(Put("k", value)) for _ in range(count)]
    for each in writes:
        ledger.add(each)
    return writes


def send(ledger: Ledger) -> pipeline_pb2.CommandBatch | None:
    batch = ledger.next_batch(SESSION, 5, NOW)
    return None if batch is None else batch.message


def sent_serials(ledger: Ledger) -> list[int] | None:
    batch = send(ledger)
    return None if batch is None else [command.serial for command in batch.commands]


def done(*serials: int) -> pipeline_pb2.BatchReply:
    return pipeline_pb2.BatchReply(serials=serials, revisions=[serial + 1 for serial in serials])


def refused(
    code: int, *serials: int, outcome: int = common_pb2.OUTCOME_NOT_APPLIED
) -> pipeline_pb2.BatchReply:
    error = common_pb2.Error(code=code, outcome=outcome, message="no")
    return pipeline_pb2.BatchReply(
        answers=[pipeline_pb2.Answer(serial=each, error=error) for each in serials]
    )


def no_leader(timeout_s: float) -> NoLeaderError:
    return NoLeaderError("no leader")


async def test_a_batch_has_the_fields_of_the_contract() -> None:
    ledger = Ledger()
    ledger.add(write(Put("k", b"1")))
    ledger.add(write(Delete("k", range_end="z", prev_kv=True), deadline=NOW + 1))
    assert send(ledger) == pipeline_pb2.CommandBatch(
        cluster_id=5,
        session=SESSION,
        floor=1,
        timeout_ms=4_500,
        commands=[
            pipeline_pb2.Command(serial=1, put=txn_pb2.PutCommand(key=b"k", value=b"1")),
            pipeline_pb2.Command(
                serial=2, delete=txn_pb2.DeleteCommand(key=b"k", range_end=b"z", prev_kv=True)
            ),
        ],
    )


async def test_two_batches_are_in_flight_at_once_and_the_rest_waits_until_it_fills_one() -> None:
    ledger = Ledger()
    sizes = []
    for count in (1, 1, 1, 511):
        add(ledger, count)
        serials = sent_serials(ledger)
        sizes.append(serials and len(serials))
    assert sizes == [1, 1, None, 512]
    add(ledger, 3)
    assert sent_serials(ledger) is None
    # The full batch is still in flight, so both small ones must be answered before the next one is sent.
    ledger.accept(done(1), NOW)
    assert sent_serials(ledger) is None
    ledger.accept(done(2), NOW)
    assert sent_serials(ledger) == [515, 516, 517]


async def test_a_write_waits_only_a_moment_for_the_answers_to_a_few_others() -> None:
    ledger, sent_at = Ledger(), []
    for step in range(100):
        add(ledger, 1)
        if ledger.next_batch(SESSION, 5, NOW + 0.3 * LINGER_S * step):
            sent_at.append(step)
    assert sent_at == [0, 1, 5, 9]  # then ten are open, and the rest waits for answers


async def test_a_batch_holds_at_most_512_commands_and_1_mib_unless_it_holds_one() -> None:
    ledger = Ledger()
    add(ledger, 513)
    assert [len(sent_serials(ledger) or []) for _ in range(2)] == [512, 1]

    ledger = Ledger()
    add(ledger, 1, bytes(2 << 20))
    add(ledger, 5, bytes(300 << 10))
    batches = []
    while (batch := send(ledger)) is not None:
        batches.append(batch)
        ledger.accept(done(*(command.serial for command in batch.commands)), NOW)
    assert [len(batch.commands) for batch in batches] == [1, 3, 2]
    assert all(batch.ByteSize() <= 1 << 20 for batch in batches[1:])


async def test_the_estimate_of_a_batch_is_never_below_its_size_on_the_wire() -> None:
    ledger = Ledger()
    ledger._serial = (1 << 63) - 600
    add(ledger, 512, bytes(2_000))
    batch = send(ledger)
    assert batch is not None
    assert batch.ByteSize() <= 1 << 20


async def test_the_floor_is_the_lowest_serial_whose_caller_waits() -> None:
    ledger = Ledger()
    writes = add(ledger, 3)
    send(ledger)
    floors = [ledger.floor]
    ledger.accept(done(2), NOW)
    floors.append(ledger.floor)
    ledger.accept(done(1), NOW)
    floors.append(ledger.floor)
    ledger.give_up(writes[2])
    floors.append(ledger.floor)
    assert floors == [1, 1, 3, 4]


async def test_no_serial_is_sent_beyond_the_window_above_the_floor() -> None:
    ledger = Ledger()
    add(ledger, 5_000)
    sent: list[int] = []
    while serials := sent_serials(ledger):
        sent += serials
        ledger.accept(done(*(serial for serial in serials if serial != 1)), NOW)
    assert sent == list(range(1, 4_097))
    ledger.accept(done(1), NOW)
    assert sent_serials(ledger) == list(range(4_097, 4_609))


@pytest.mark.case(79)
async def test_writes_that_are_sent_again_go_first_even_if_the_window_is_full() -> None:
    ledger = Ledger()
    add(ledger, 5_000)
    first = sent_serials(ledger) or []
    ledger.accept(done(*first[1:]), NOW)
    while serials := sent_serials(ledger):
        ledger.accept(done(*serials), NOW)
    assert ledger.accept(refused(common_pb2.ERROR_CODE_NO_LEADER, 1), NOW) is not None
    assert sent_serials(ledger) == [1]


async def test_urgent_writes_go_before_waiting_ones_and_behind_those_that_are_sent_again() -> None:
    ledger = Ledger()
    add(ledger, 5_000)
    first = sent_serials(ledger) or []
    ledger.accept(done(*first[1:]), NOW)
    while serials := sent_serials(ledger):
        ledger.accept(done(*serials), NOW)
    # The window is full, and only the first write opens it again.
    urgent = write(Put("urgent", b""))
    ledger.accept(refused(common_pb2.ERROR_CODE_WINDOW, 1), NOW)
    assert ledger.next_deadline() == DEADLINE
    ledger.batches_in_flight = 8
    assert sent_serials(ledger) is None
    ledger.batches_in_flight = 0
    ledger.add_first(urgent)
    assert sent_serials(ledger) == [1]
    assert sent_serials(ledger) is None
    ledger.accept(done(1), NOW)
    batch = send(ledger)
    assert batch is not None
    assert batch.commands[0].put.key == b"urgent"
    assert [command.serial for command in batch.commands] == list(range(4_097, 4_609))
    assert batch.commands[1].put.key == b"k"


async def test_a_write_that_was_given_up_is_named_until_the_floor_is_above_it() -> None:
    ledger = Ledger()
    writes = add(ledger, 3)
    send(ledger)
    ledger.give_up(writes[1])
    add(ledger, 1)
    second = send(ledger)
    ledger.accept(done(1, 3), NOW)
    add(ledger, 1)
    third = send(ledger)
    assert second is not None
    assert third is not None
    assert [(batch.floor, list(batch.given_up)) for batch in (second, third)] == [(1, [2]), (4, [])]


async def test_an_answer_without_a_caller_and_a_repeated_answer_change_nothing() -> None:
    ledger = Ledger()
    gone, kept = add(ledger, 2)
    send(ledger)
    gone.future.cancel()
    assert ledger.accept(done(1), NOW) is None
    ledger.give_up(gone)
    ledger.accept(done(2), NOW)
    ledger.accept(refused(common_pb2.ERROR_CODE_INVALID, 1, 2), NOW)
    assert kept.future.result() == PutResult(3)
    assert (ledger.batches_in_flight, ledger.floor, ledger.has_work) == (0, 3, False)


async def test_a_delete_with_a_short_answer_has_deleted_nothing() -> None:
    ledger = Ledger()
    delete = write(Delete("k"))
    ledger.add(delete)
    send(ledger)
    ledger.accept(done(1), NOW)
    assert delete.future.result() == DeleteResult(2, 0)


async def test_after_a_broken_stream_all_unanswered_writes_are_sent_again_in_order() -> None:
    ledger = Ledger()
    add(ledger, 2)
    send(ledger)
    add(ledger, 2)
    send(ledger)
    ledger.accept(done(2), NOW)
    add(ledger, 1)
    ledger.stream_broken()
    assert sent_serials(ledger) == [1, 3, 4, 5]
    assert ledger.batches_in_flight == 1


@pytest.mark.case(80)
async def test_a_new_session_renumbers_refused_writes_and_ends_lost_ones_as_unknown() -> None:
    ledger = Ledger()
    lost, refused_write = add(ledger, 2)
    send(ledger)
    advice = ledger.accept(refused(common_pb2.ERROR_CODE_SESSION_EXPIRED, 2), NOW)
    assert advice is not None
    assert advice[0] is Advice.RENEW
    ledger.stream_broken()
    ledger.session_lost(SessionExpiredError("its session has ended"))
    with pytest.raises(IndefiniteError, match="its session has ended"):
        lost.future.result()
    assert sent_serials(ledger) == [3]
    ledger.accept(done(3), NOW)
    assert refused_write.future.result() == PutResult(4)


@pytest.mark.case(79)
async def test_a_write_refused_by_a_full_session_is_sent_again_to_the_same_node() -> None:
    ledger = Ledger()
    add(ledger, 2)
    send(ledger)
    assert ledger.accept(refused(common_pb2.ERROR_CODE_WINDOW, 2), NOW) is None
    ledger.accept(done(1), NOW)
    batch = send(ledger)
    assert batch is not None
    assert (batch.floor, [command.serial for command in batch.commands]) == (2, [2])


@pytest.mark.case(81)
async def test_a_refusal_without_a_certain_outcome_counts_as_a_lost_copy() -> None:
    ledger = Ledger()
    (unsure,) = add(ledger, 1)
    send(ledger)
    unspecified = refused(common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED, 1, outcome=common_pb2.OUTCOME_UNSPECIFIED)
    advice = ledger.accept(unspecified, NOW)
    assert advice is not None
    assert advice[0] is Advice.MOVE
    ledger.expire(DEADLINE, no_leader)
    with pytest.raises(IndefiniteError):
        unsure.future.result()


async def test_the_error_at_a_deadline_depends_on_what_is_known_of_the_write() -> None:
    ledger = Ledger()
    in_flight, refused_write = add(ledger, 2)
    send(ledger)
    ledger.accept(refused(common_pb2.ERROR_CODE_NO_LEADER, 2), NOW)
    (unsent,) = add(ledger, 1)
    extends = write(deadline=DEADLINE + 1)
    ledger.add(extends)
    ledger.expire(DEADLINE, no_leader)
    assert [type(each.future.exception()) for each in (in_flight, refused_write, unsent)] == [
        IndefiniteError,
        NoLeaderError,
        NoLeaderError,
    ]
    assert not extends.future.done()
    assert ledger.next_deadline() == DEADLINE + 1
    assert sent_serials(ledger) == [3]


@pytest.mark.case(81)
async def test_a_refused_write_is_not_sent_again_when_its_answer_could_miss_the_deadline() -> None:
    ledger = Ledger()
    refused_write, lost = add(ledger, 2)
    send(ledger)
    ledger.accept(refused(common_pb2.ERROR_CODE_NO_LEADER, 1), NOW)
    ledger.stream_broken()
    batch = ledger.next_batch(SESSION, 5, DEADLINE - 0.04)
    assert batch is not None
    assert [command.serial for command in batch.message.commands] == [2]
    with pytest.raises(NoLeaderError, match="every attempt within 5 s was refused, the last one with: no"):
        refused_write.future.result()
    assert not lost.future.done()


async def test_the_error_of_a_write_that_waited_behind_others_says_so() -> None:
    ledger = Ledger()
    for _ in range(2):
        ledger.add(write(deadline=DEADLINE + 1))
        send(ledger)
    (unsent,) = add(ledger, 1)
    ledger.expire(DEADLINE, no_leader)
    with pytest.raises(DeadlineError, match="waited 5 s behind 2 others and was not sent"):
        unsent.future.result()


async def test_the_error_of_a_write_names_no_count_if_those_before_it_have_ended() -> None:
    ledger = Ledger()
    add(ledger, 1)
    send(ledger)
    (unsent,) = add(ledger, 1)
    ledger.accept(done(1), NOW + 4)
    ledger.expire(DEADLINE, no_leader)
    with pytest.raises(DeadlineError, match="waited 5 s behind earlier writes and was not sent"):
        unsent.future.result()


async def test_a_patient_write_times_out_only_if_the_cluster_finishes_no_others() -> None:
    ledger = Ledger()
    add(ledger, 2)
    send(ledger)
    extends, hasty = (
        Write(asyncio.get_running_loop().create_future(), Put("k", b""), DEADLINE, 5.0, extends=extends)
        for extends in (True, False)
    )
    ledger.add(extends)
    ledger.add(hasty)
    ledger.accept(done(1), NOW + 3)
    ledger.accept(refused(common_pb2.ERROR_CODE_NO_LEADER, 2), NOW + 4)  # finishes nothing
    ledger.expire(DEADLINE, no_leader)
    assert hasty.future.done()
    assert not extends.future.done()
    assert ledger.next_deadline() == NOW + 8
    batch = ledger.next_batch(SESSION, 5, DEADLINE)
    assert batch is not None
    assert batch.message.timeout_ms == 2_700
    ledger.expire(NOW + 8, no_leader)
    assert isinstance(extends.future.exception(), IndefiniteError)


async def test_patient_writes_have_more_time_while_several_batches_are_in_flight() -> None:
    ledger = Ledger()
    for _ in range(3 * 512):
        outcome = asyncio.get_running_loop().create_future()
        ledger.add(Write(outcome, Put("k", b""), DEADLINE, 5.0, extends=True))
    batches = [send(ledger) for _ in range(3)]
    assert [batch and batch.timeout_ms for batch in batches] == [4_500, 4_500, 5_400]
    assert ledger.next_deadline() == DEADLINE + 2
    ledger.stream_broken()
    assert ledger.next_deadline() == DEADLINE


async def test_the_end_of_a_client_gives_sent_and_unsent_writes_different_errors() -> None:
    ledger = Ledger()
    (sent,) = add(ledger, 1)
    send(ledger)
    (unsent,) = add(ledger, 1)
    ledger.end_all(ClosedError("closed"))
    assert [type(each.future.exception()) for each in (sent, unsent)] == [IndefiniteError, ClosedError]
    assert (ledger.has_work, ledger.batches_in_flight) == (False, 0)


@pytest.mark.parametrize("in_flight", [3, 8])
async def test_a_renewal_leaves_at_once_and_alone_beside_large_writes(in_flight) -> None:
    ledger = Ledger()
    add(ledger, in_flight, bytes(1 << 20))
    for serial in range(1, in_flight + 1):
        assert sent_serials(ledger) == [serial]
    add(ledger, 1)
    ledger.add_first(write(RenewLease(7)))
    assert [command.WhichOneof("op") for command in send(ledger).commands] == ["lease_renew"]
    assert send(ledger) is None


def advised(operations: int) -> Ledger:
    ledger = Ledger()
    ledger.accept(pipeline_pb2.BatchReply(batch_operations=operations), NOW)
    return ledger


def sizes_sent(ledger: Ledger) -> list[int]:
    return [len(serials) for serials in iter(lambda: sent_serials(ledger), None)]


async def test_batches_have_the_advised_size_and_grow_with_it_although_the_window_is_full() -> None:
    ledger = advised(100)
    add(ledger, 5_000)
    assert sizes_sent(ledger) == [100] * 40
    for first, expected in (1, []), (101, [250]):
        reply = done(*range(first, first + 100))
        reply.batch_operations = 250
        ledger.accept(reply, NOW)
        assert sizes_sent(ledger) == expected


async def test_the_operations_of_transactions_count_towards_the_advised_size() -> None:
    ledger = advised(100)
    for _ in range(12):
        ledger.add(write(TxnCommand((), tuple(Put(f"k{number}", b"") for number in range(24)), ())))
    assert sizes_sent(ledger) == [4, 4, 4]


async def test_small_batches_leave_room_for_renewals_and_large_values_get_no_more_batches() -> None:
    ledger = advised(10)
    add(ledger, 1_000)
    assert sizes_sent(ledger) == [10] * 48
    ledger.add_first(write(RenewLease(7)))
    assert sizes_sent(ledger) == [1]
    ledger = advised(10)
    add(ledger, 20, bytes(1 << 20))
    assert sizes_sent(ledger) == [1] * 8


def renews_in_session(ledger: Ledger, *operations, now: float = NOW) -> bool:
    for operation in operations:
        ledger.add(write(operation, deadline=now + 5))
    message = ledger.next_batch(SESSION, 5, now).message
    answers = [pipeline_pb2.Answer(serial=each.serial, lease={"id": 1}) for each in message.commands]
    ledger.accept(pipeline_pb2.BatchReply(answers=answers), now)
    return message.HasField("session")


async def test_renewals_in_the_background_use_the_session_only_to_keep_it_alive() -> None:
    ledger, background = Ledger(), RenewLease(1, slack_s=1.0)
    times = [NOW + share * SESSION_REFRESH_S for share in (0, 0.5, 0.9, 1, 1.5)]
    assert [renews_in_session(ledger, background, now=now) for now in times] == [
        True,
        False,
        False,
        True,
        False,
    ]


@pytest.mark.parametrize(
    ("has_nodes", "others"), [(True, [Put("k", b"")]), (True, [RenewLease(2)]), (False, [])], ids=str
)
async def test_all_other_batches_have_the_session(has_nodes, others) -> None:
    ledger = Ledger(has_nodes=has_nodes)
    renews_in_session(ledger, RenewLease(1))
    assert renews_in_session(ledger, RenewLease(1, slack_s=1.0), *others)


async def test_the_next_renewal_stops_late_copies_of_a_write_that_was_given_up() -> None:
    ledger, background = Ledger(), RenewLease(1, slack_s=1.0)
    ledger.add(late := write(Put("k", b"")))
    ledger.next_batch(SESSION, 5, NOW)
    ledger.give_up(late)
    assert [renews_in_session(ledger, background) for _ in range(2)] == [True, False]
