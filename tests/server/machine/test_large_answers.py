"""The machine holds few answers at a time, and gives the same results and digests as if it held all."""

import tracemalloc
from collections import Counter
from random import Random

import pytest

from chaos.sim.world.memory_tables import MemoryTables
from raftstate.errors import DataLossError
from raftstate.server.machine import machine as machine_module
from raftstate.server.machine.answer_size import RANGE_KEYS_MAX, AnswerSizes
from raftstate.server.machine.commands.budget import answer_pairs, pair_bytes
from raftstate.server.machine.commands.checks import check_batch, parse_batch
from raftstate.server.machine.limits import ANSWERS_BYTES_MAX
from raftstate.server.machine.machine import Machine
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import Cancel, Close, LongApply
from tests.server.machine.rig import (
    Rig,
    answers,
    batch,
    compact,
    compare,
    delete,
    entry,
    erase,
    op_delete,
    op_put,
    op_range,
    put,
    txn,
)

VALUE = bytes(range(250)) * 400
READ = txn(1, (), [op_range(b"large")])
STORED_DIGEST = 0x96211B089F10DAEE
"""The digest of `crowded_entry` at machine version 6, if all its answers are kept."""


def rig_with_sessions(count):
    rig = Rig(machine_version=6)
    rig.write(put(1, b"large", VALUE), put(2, b"other", VALUE))
    return rig, [rig.register(nonce) for nonce in range(count)]


def crowded_entry(rig, sessions):
    """Return an entry that reads, repeats, cancels and erases large answers."""
    first, second, *_ = sessions
    return entry(
        rig.machine.applied_index + 1,
        *[batch(READ)] * 20,
        *(batch(READ, session=session) for session in sessions),
        batch(put(1, b"never"), put(2, b"other", b"small", prev_kv=True), session=first),
        Cancel(second, 1),
        batch(erase(1, b"other")),
        batch(put(2, b"never"), session=first, given_up=[1, 3]),
        Close(second),
    )


@pytest.mark.case(183)
def test_an_entry_whose_answers_dont_fit_gets_the_same_digest_in_a_second_pass(monkeypatch):
    monkeypatch.setattr(machine_module, "ENTRY_ANSWERS_BYTES_MAX", 350_000)
    (rig, sessions), (unlimited, _) = rig_with_sessions(5), rig_with_sessions(5)
    crowded = crowded_entry(rig, sessions)
    with pytest.raises(LongApply), rig.tables.write() as tables:
        rig.machine.apply(tables, [crowded], answers_bytes_max=1)
    rig.machine.roll_back(rig.tables)
    [result], [whole] = (
        rig.machine.apply(rig.tables, [crowded], answers_bytes_max=1),
        unlimited.apply(crowded),
    )
    assert result.digest == whole.digest == STORED_DIGEST
    assert result.items == whole.items[:3]
    assert rig.tables.dump() == unlimited.tables.dump()


@pytest.mark.case(182)
def test_a_call_ends_after_the_entry_that_reaches_its_size_of_answers():
    rig, _ = rig_with_sessions(0)
    entries = [entry(2, batch(put(1, b"k"))), *(entry(index, batch(READ)) for index in (3, 4, 5))]
    for applied in [2, 3, 4], [5]:
        results = rig.machine.apply(rig.tables, entries, answers_bytes_max=150_000)
        assert [result.index for result in results] == applied
        assert Machine(rig.tables).applied_index == applied[-1]


def test_sessions_keep_their_answers_only_in_their_rows():
    rig, sessions = rig_with_sessions(20)
    first = [rig.write(READ, session=session)[1] for session in sessions]
    tracemalloc.start()
    try:
        rig.machine = Machine(rig.tables)
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept_bytes < len(VALUE)
    rig.write(delete(1, b"large"))
    assert [rig.write(READ, session=session)[1] for session in sessions] == first


def test_a_repeat_whose_row_has_vanished_is_not_run_again():
    rig, [session] = rig_with_sessions(1)
    rig.write(put(1, b"k"), session=session)
    rig.tables.delete_many(Table.HOT, rig.hot_keys(b"A"))
    with pytest.raises(DataLossError, match="holds answers"):
        rig.write(put(1, b"k"), session=session)


@pytest.mark.case(184)
def test_a_roll_back_reads_only_the_answers_that_its_transaction_has_changed(monkeypatch):
    rig, sessions = rig_with_sessions(4)
    for session in sessions:
        rig.write(READ, session=session)
    raised, closed, added, _ = sessions
    items = batch(put(2, b"k"), session=raised, floor=2), Close(closed), batch(put(2, b"k"), session=added)
    with pytest.raises(ZeroDivisionError), rig.tables.write() as tables:  # noqa: PT012 - it aborts
        rig.machine.apply(tables, [entry(rig.machine.applied_index + 1, *items)])
        raise ZeroDivisionError
    read, get, scan = [], MemoryTables.get, MemoryTables.scan
    with monkeypatch.context() as patch:
        patch.setattr(MemoryTables, "get", lambda *where: read.append(get(*where)) or read[-1])
        patch.setattr(
            MemoryTables, "scan", lambda *where: (read.append(row[1]) or row for row in scan(*where))
        )
        rig.machine.roll_back(rig.tables)
    assert sum(len(row or b"") > len(VALUE) for row in read) == 2
    loaded = Machine(rig.tables)
    for session in sessions:
        ours, theirs = (vars(machine._sessions.get(session)) for machine in (rig.machine, loaded))
        assert ours == theirs


COMMANDS = {
    "put": put(1, b"large", prev_kv=True),
    "put in a transaction": txn(1, (), [op_put(b"large", prev_kv=True)]),
    "delete": delete(1, b"large", prev_kv=True),
    "delete of a range": delete(1, b"l", b"p", prev_kv=True),
    "delete in a transaction": txn(1, (), [op_delete(b"l", b"p", prev_kv=True)]),
    "get": READ,
    "get if it fails": txn(1, [compare(b"large", version=0)], [op_put(b"large")], [op_range(b"large")]),
    "get twice": txn(1, (), [op_range(b"large")] * 2),
    "get of the past": txn(1, (), [op_range(b"gone", revision=4)]),
    "range": txn(1, (), [op_range(b"a", b"z")]),
    "first of a range": txn(1, (), [op_range(b"a", b"z", limit=1)]),
    "last of a range": txn(1, (), [op_range(b"a", b"p", limit=1, sort_order=2)]),
    "keys": txn(1, (), [op_range(b"a", b"z", keys_only=True)]),
    "count": txn(1, (), [op_range(b"a", b"z", count_only=True)]),
    "get of its own put": txn(1, (), [op_put(b"new", VALUE), op_range(b"new"), op_range(b"other")]),
    "range with its own put": txn(1, (), [op_put(b"new", VALUE), op_range(b"m", b"\0")]),
    "keys with its own put": txn(1, (), [op_put(b"new", VALUE), op_range(b"m", b"z", keys_only=True)]),
    "missing key": txn(1, (), [op_range(b"none")]),
}


@pytest.mark.parametrize("command", COMMANDS.values(), ids=COMMANDS)
def test_the_size_of_an_answer_is_known_before_the_command_runs(command):
    rig, _ = rig_with_sessions(0)
    rig.write(put(1, b"gone", VALUE), delete(2, b"gone"), put(3, b"small"))
    assert check_batch(parse_batch(batch(command).raw)).reading == [0]
    expected = AnswerSizes(rig.tables).of(command)
    [result] = rig.run(batch(command))
    assert 0 <= expected - sum(map(pair_bytes, answer_pairs(answers(result)[1]))) < 200


def test_the_worst_is_expected_of_a_range_with_many_keys():
    rig = Rig()
    rig.write(*(put(number, b"k%03d" % number) for number in range(RANGE_KEYS_MAX + 1)))
    assert AnswerSizes(rig.tables).of(txn(1, (), [op_range(b"k", b"l")])) == ANSWERS_BYTES_MAX


def test_commands_that_return_no_pairs_need_no_estimate():
    commands = put(1, b"k"), put(2, b"k", lease=1), delete(3, b"a", b"z"), txn(4, (), [op_put(b"k")])
    assert check_batch(parse_batch(batch(*commands).raw)).reading == []


def test_a_branch_that_would_be_refused_does_not_hide_the_size_of_the_other():
    rig, _ = rig_with_sessions(0)
    rig.write(compact(1, 3))
    command = txn(1, (), [op_range(b"large")], [op_range(b"large", revision=2)])
    assert AnswerSizes(rig.tables).of(command) > len(VALUE)


@pytest.mark.parametrize(
    "operations",
    [
        [op_delete(b"first"), op_range(b"a", b"z", limit=1)],
        [op_delete(b"a", b"g"), op_range(b"a", b"z", limit=1)],
        [op_range(b"large", revision=1 << 40)],
    ],
    ids=["after its own delete", "after its own delete of a range", "at a revision that the node lacks"],
)
def test_a_large_value_is_expected(operations):
    rig, _ = rig_with_sessions(0)
    rig.write(put(1, b"first"))
    assert AnswerSizes(rig.tables).of(txn(1, (), operations)) > len(VALUE)


def test_each_operation_that_returns_values_counts_as_a_read():
    estimates = AnswerSizes(Rig().tables)
    reads = [op_put(b"a", prev_kv=True), op_delete(b"b", prev_kv=True), op_range(b"c"), op_range(b"d", b"e")]
    others = [op_put(b"f"), op_delete(b"g"), op_range(b"h", keys_only=True), op_range(b"i", count_only=True)]
    estimates.of(txn(1, (), reads + others))
    assert (estimates.reads, estimates.is_proven) == (4, True)


def random_operation(random, revision):
    key, end = sorted(b"%c" % letter for letter in random.sample(b"abcdefghij", 2))
    end, prev_kv = random.choice([b"", end, b"\0"]), random.random() < 0.5
    match random.randrange(4):
        case 0:
            return op_put(key, bytes(random.choice([0, 1, 30])), prev_kv=prev_kv)
        case 1:
            return op_delete(key, end if random.random() < 0.3 else b"", prev_kv=prev_kv)
    choices = {
        "limit": [1, 2, 20],
        "revision": range(1, revision + 4),
        "sort_order": [1, 2],
        "sort_target": range(5),
    }
    fields = {name: random.choice(each) for name, each in choices.items() if random.random() < 0.4}
    return op_range(key, end, keys_only=random.random() < 0.1, **fields)


def random_commands(random, revision):
    def branch():
        return [random_operation(random, revision) for _ in range(random.randrange(4))]

    when = [compare(b"a", version=0)]
    commands = (txn(serial, when, branch(), branch()) for serial in range(1, random.randrange(2, 5)))
    return [each for each in commands if not check_batch(parse_batch(batch(each).raw)).faults]


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.gate
def test_a_proven_estimate_and_the_later_writes_bound_the_real_answer(seed):
    """The later writes are those that a follower has not applied, and the batch's own."""
    random, proven = Random(seed), Counter()
    for _ in range(250):
        rig = Rig()
        for key in random.choices(b"abcdefghij", k=random.randrange(1, 12)):
            rig.write(put(1, b"%c" % key, bytes(random.choice([1, 10_000]))))
        revision, estimates = rig.reader.revision, AnswerSizes(rig.tables)
        commands = random_commands(random, revision)
        expected = sum(map(estimates.of, commands))
        earlier = [random_commands(random, revision) for _ in range(random.randrange(3))]
        earlier.append(
            [delete(1, b"%c" % random.choice(b"abc")), compact(2, random.choice([1, 1, revision]))]
        )
        *_, result = rig.run(*(batch(*each) for each in (*earlier, commands)))
        real = sum(pair_bytes(pair) for answer in answers(result).values() for pair in answer_pairs(answer))
        branches = [(*each.txn.success, *each.txn.failure) for some in (*earlier, commands) for each in some]
        written = sum(pair_bytes(op.put) for branch in branches for op in branch if op.HasField("put"))
        proven[estimates.is_proven, real > 10_000] += 1
        if estimates.is_proven:
            assert real <= expected + estimates.reads * written, commands
    assert len(proven) == 4
