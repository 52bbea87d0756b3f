"""The rules for encryption keys: puts that need a key, and an erase that keeps the history of other keys."""

from __future__ import annotations

import pytest

from raftstate.errors import DataLossError
from raftstate.protocol.wrapped_keys import CLEAR_TEXT, PREFIX, REQUIRED
from raftstate.server.machine.commands.checks import check
from raftstate.server.machine.rows.layout import change_key
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import KEYS_SINCE, Code, LongApply, MoveTo
from raftstate.server.machine.verify import check_state
from tests.server.machine.erasing import MARK, rows_with, sweep_all
from tests.server.machine.rig import (
    Rig,
    batch,
    codes,
    compact,
    compare,
    delete,
    entry,
    erase,
    op_delete,
    op_put,
    put,
    txn,
)

KEY, PLAIN = PREFIX + b"ann", b"ann"
MISSING, REFUSED = Code.NEEDED_KEY_MISSING, Code.FAILED_PRECONDITION


def forget(serial: int, key: bytes = KEY):
    return erase(serial, key, keep_other_history=True)


@pytest.mark.parametrize("ending", [delete(3, b"k"), delete(3, b"k", b"l"), erase(3, b"k"), forget(3, b"k")])
def test_a_put_is_refused_from_the_moment_that_its_key_is_gone(ending) -> None:
    rig = Rig()
    assert codes(rig.write(put(1, b"a", needs=b"k"), put(2, b"k"), put(3, b"a", needs=b"k"))) == {
        1: MISSING,
        2: None,
        3: None,
    }
    found = rig.write(
        put(2, b"b", needs=b"k"),
        ending,
        put(4, b"c", needs=b"k"),
        delete(5, b"x", b"y"),
        put(6, b"c", needs=b"k"),
    )
    assert codes(found) == {2: None, 3: None, 4: MISSING, 5: None, 6: MISSING}
    assert [pair.key for pair in rig.reader.range(b"\0", None).kvs] == [b"a", b"b"]


def test_a_transaction_is_refused_whichever_branch_needs_the_missing_key() -> None:
    rig = Rig()
    holds, needing = [compare(b"a", version=0)], op_put(b"b", needs=KEY)
    found = rig.write(
        txn(1, holds, [op_put(b"a"), needing]),
        txn(2, holds, [op_put(b"a")], [needing]),
        txn(3, [], [op_put(KEY), needing]),
    )
    assert codes(found) == {1: MISSING, 2: MISSING, 3: MISSING}
    assert rig.machine.revision == 1


def test_a_needed_key_that_is_too_long_is_invalid() -> None:
    command = put(1, b"a", needs=bytes(2049))
    assert check(command).field == Rig().write(command)[1].fault.field == "needs"
    assert check(command).code == Code.INVALID


def test_an_encrypted_store_refuses_puts_that_need_no_key() -> None:
    rig = Rig()
    rig.write(put(1, REQUIRED), put(2, b"old"))
    found = rig.write(
        put(1, b"a"),
        txn(2, [], [op_put(b"a", needs=REQUIRED)], [op_put(b"b")]),
        put(3, b"a", needs=REQUIRED),
        put(4, KEY),
        put(5, b"raftstate/backup/last"),
        delete(6, b"old"),
    )
    assert codes(found) == {1: REFUSED, 2: REFUSED, 3: None, 4: None, 5: None, 6: None}
    assert "RAFTSTATE_KEYS" in found[1].fault.message
    rig.write(delete(1, REQUIRED))
    assert codes(rig.write(put(1, b"a"))) == {1: None}


def test_no_range_delete_takes_a_wrapped_key() -> None:
    rig = Rig()
    rig.write(put(1, b"\x01"), put(2, KEY), put(3, b"z"))
    found = rig.write(
        delete(1, b"\0", b"\0"),
        delete(2, PREFIX, b"a", prev_kv=True),
        txn(3, [], [op_delete(b"z"), op_delete(b"\0", b"a")]),
    )
    assert codes(found) == {1: REFUSED, 2: REFUSED, 3: REFUSED}
    found = rig.write(
        delete(1, b"\0", PREFIX), delete(2, b"a", b"\0"), delete(3, KEY), delete(4, b"\0", b"\0")
    )
    assert [answer.deleted for answer in found.values()] == [1, 1, 1, 0]


def test_the_rules_count_only_from_their_machine_version_on() -> None:
    rig = Rig(KEYS_SINCE - 1)
    rig.write(put(1, KEY), put(2, REQUIRED))
    new = (put(1, b"a", needs=KEY), txn(2, [], [], [op_put(b"a", needs=KEY)]), forget(3))
    assert set(codes(rig.write(*new)).values()) == {Code.UNIMPLEMENTED}
    found = rig.write(put(1, b"a"), delete(2, KEY), delete(3, b"\0", b"\0"), put(4, KEY))
    assert (set(codes(found).values()), rig.machine.last_erase_index) == ({None}, 0)
    rig.run(MoveTo(KEYS_SINCE))
    assert set(codes(rig.write(*new)).values()) == {None}


@pytest.mark.parametrize(
    "ending", [delete(2, KEY, prev_kv=True), txn(2, [], [op_put(b"tombstone"), op_delete(KEY)])]
)
def test_deleting_a_wrapped_key_erases_it_in_the_same_entry(ending) -> None:
    rig = Rig()
    session = rig.register()
    rig.write(put(1, KEY, MARK), put(2, b"other"))
    found = rig.write(put(1, KEY, MARK, prev_kv=True), ending, session=session)
    assert (found[2].fault, found[2].revision) == (None, 5)
    assert rows_with(rig.tables) == []
    assert rig.machine.last_erase_index == rig.machine.applied_index
    assert rig.reader.get(b"other", revision=3) is not None
    check_state(rig.tables)


def test_a_delete_that_is_undone_or_not_chosen_erases_nothing() -> None:
    rig = Rig()
    rig.write(put(1, KEY, MARK), put(2, REQUIRED))
    found = rig.write(
        txn(1, [compare(KEY, version=0)], [op_delete(KEY)]),
        txn(2, [], [op_delete(KEY), op_delete(REQUIRED, b"a")]),
        delete(3, PREFIX + b"none"),
    )
    assert codes(found) == {1: None, 2: REFUSED, 3: None}
    assert (rig.reader.get(KEY).value, rig.machine.last_erase_index) == (MARK, 0)


def with_three_lives() -> Rig:
    """Each put of PLAIN is followed by one of another key, whose value is its revision."""
    rig = Rig()
    for life in range(3):
        if life:
            rig.write(delete(1, PLAIN))
        for _ in range(20):
            rig.write(put(1, PLAIN, MARK), put(2, b"other", b"%d" % (rig.machine.revision + 2)))
    return rig


@pytest.mark.parametrize("compacted", [0, 10, 32, 42, 43, 100])
@pytest.mark.parametrize("is_deleted", [False, True])
def test_an_erase_takes_all_values_of_its_key_and_no_other_history(compacted: int, is_deleted: bool) -> None:
    rigs = swept, unswept = with_three_lives(), with_three_lives()
    for rig in rigs:
        rig.write(compact(1, compacted), delete(2, PLAIN if is_deleted else b"none"))
    sweep_all(swept)
    past = range(max(1, compacted), swept.machine.revision + 1)
    others = [swept.reader.get(b"other", revision=each) for each in past]
    for rig in rigs:
        assert rig.write(forget(1, PLAIN))[1].deleted == (not is_deleted)
        check_state(rig.tables)
        assert {rig.reader.get(PLAIN, revision=each) for each in past} == {None}
        assert [rig.reader.get(b"other", revision=each) for each in past] == others
        assert (rig.machine.compacted_revision, rig.machine.last_erase_index) == (
            compacted,
            rig.machine.applied_index,
        )
        sweep_all(rig)
        assert rows_with(rig.tables) == []
    assert swept.machine.digest == unswept.machine.digest
    assert swept.tables.dump() == unswept.tables.dump()

    swept.write(forget(1, PLAIN), put(2, b"other"), compact(3, swept.machine.revision + 2))
    sweep_all(swept)
    assert rows_with(swept.tables, PLAIN) == []
    assert swept.tables.count(Table.CHANGES) == 1


def test_an_erased_key_is_not_counted_in_the_past_of_a_large_range() -> None:
    rig = Rig()
    rig.write(*(put(number, b"%d" % number) for number in range(1, 101)), put(101, PLAIN))
    past = rig.machine.revision
    rig.write(forget(1, PLAIN))
    assert rig.reader.range(b"\0", None, revision=past, count_only=True).count == 100


def test_stored_answers_lose_the_erased_value() -> None:
    rig = Rig()
    session = rig.register()
    rig.write(put(1, PLAIN, MARK), put(2, PLAIN, MARK, prev_kv=True), session=session)
    rig.write(forget(1, PLAIN))
    assert rows_with(rig.tables) == []


def test_the_erase_that_ends_a_move_takes_all_pairs_from_stored_answers() -> None:
    rig = Rig()
    session = rig.register()
    rig.write(put(1, PLAIN, MARK), put(2, PLAIN, b"", prev_kv=True), session=session)
    rig.write(erase(1, CLEAR_TEXT))  # a plain store may have nodes that don't know this rule
    rig.write(put(1, REQUIRED))
    rig.write(erase(1, b"another"))
    sweep_all(rig)
    assert rows_with(rig.tables) != []
    rig.write(erase(1, CLEAR_TEXT))
    assert rows_with(rig.tables) == []


def test_a_long_history_is_erased_where_nobody_waits() -> None:
    rig = with_three_lives()
    with pytest.raises(LongApply), rig.tables.write() as tables:
        rig.machine.apply(
            tables, [entry(rig.machine.applied_index + 1, batch(forget(1, PLAIN)))], keys_at_once_max=30
        )


def test_an_erase_that_misses_a_change_reports_the_damage() -> None:
    rig = with_three_lives()
    rig.tables.delete(Table.CHANGES, change_key(10, 0))
    with pytest.raises(DataLossError, match=r"change 10\.0 .* is missing"):
        rig.write(forget(1, PLAIN))
