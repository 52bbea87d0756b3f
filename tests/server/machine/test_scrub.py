"""A scrub of a state that is still being written to: it accepts intact states and finds every kind of damage,
whatever is written meanwhile.
"""

from __future__ import annotations

import copy
import random
from collections.abc import Callable

import pytest

from raftstate.errors import DataLossError
from raftstate.server.machine import leases, verify
from raftstate.server.machine.digest import SumChanges
from raftstate.server.machine.rows.hot_rows import USERS_KEY, attachment_key
from raftstate.server.machine.rows.layout import VanishedError, change_key, milestone_key, read_index
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.rows.user_records import PutUser
from raftstate.server.machine.types import ChangeUsers
from raftstate.server.machine.verify import Scrub
from tests.server.machine.rig import (
    Rig,
    batch,
    compact,
    delete,
    entry,
    erase,
    grant,
    op_delete,
    op_put,
    put,
    revoke,
    txn,
)
from tests.support.seeds import seeds

LEASE_KEYS = 7


@pytest.fixture(autouse=True)
def small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "LEASE_KEYS_MAX", LEASE_KEYS)
    monkeypatch.setattr(verify, "SLICE_WORK", 5 * verify.ROW_WORK)


class Pass:
    """A pass over a rig's state. Each slice sees the state as it was before `meanwhile` wrote to it."""

    def __init__(self, rig: Rig) -> None:
        self.rig = rig
        self.changes = SumChanges()
        self.scrub = Scrub(self.begin_sums)

    def begin_sums(self) -> SumChanges:
        self.rig.machine.record_sum_changes(self.changes)
        return self.changes

    def step(self, meanwhile: Callable[[], object] = lambda: None) -> None:
        if self.scrub.wants_sums:
            self.begin_sums()  # between two transactions, before the slice's own begins
        seen = copy.deepcopy(self.rig.tables)
        meanwhile()
        self.scrub.step(seen)

    def run(self, meanwhile: Callable[[], object] = lambda: None) -> None:
        while not self.scrub.is_done:
            self.step(meanwhile)


def filled(keys: int = 40) -> Rig:
    rig = Rig()
    rig.write(grant(1, 5))
    for n in range(keys):
        rig.write(put(1, b"k%03d" % n, b"v", lease=5 if n % 7 == 0 else 0))
    for _ in range(20):
        rig.write(put(1, b"k003", b"again"), put(2, b"k004", b"again"))
    rig.write(delete(1, b"k005"))
    rig.register()
    rig.run(ChangeUsers(PutUser("ann", [], is_new=True)))
    return rig


def abort_a_write(rig: Rig, key: bytes) -> None:
    """Apply an entry in a transaction that does not commit, as when the disk is full."""
    aborted = entry(rig.machine.applied_index + 1, batch(put(1, key), put(2, b"k001")))
    try:
        with rig.tables.write() as tables:
            rig.machine.apply(tables, [aborted])
            raise ZeroDivisionError
    except ZeroDivisionError:
        rig.reload()


def write_something(rig: Rig, rng: random.Random) -> None:
    key = b"k%03d" % rng.randrange(60)
    match rng.randrange(10):
        case 0:
            rig.write(delete(1, key))
        case 1:
            rig.write(delete(1, key, b"k%03d" % rng.randrange(60)))
        case 2:
            rig.write(put(1, key, b"x", lease=5))
        case 3:
            rig.write(txn(1, (), (op_put(key), op_delete(b"k%03d" % rng.randrange(60)))))
        case 4:
            rig.write(compact(1, max(1, rig.machine.revision - rng.randrange(10))))
        case 5:
            with rig.tables.write() as tables:
                rig.machine.sweep(tables, rng.randrange(1, 20))
        case 6:
            abort_a_write(rig, key)
        case 7:
            rig.write(erase(1, key))
        case 8:  # fails at its second put, since the lease is full, and undoes its first
            rig.write(txn(1, (), (op_put(key), op_put(b"m%d" % rig.machine.revision, lease=5))))
        case _:
            rig.write(*(put(n, b"k%03d" % rng.randrange(60)) for n in range(4)))
    if rng.randrange(50) == 0:
        rig.write(revoke(1, 5), grant(2, 5))


@pytest.mark.parametrize("seed", seeds(10, 40))
def test_a_sound_state_passes_during_any_writes(seed: int) -> None:
    rng = random.Random(seed)
    rig = filled()
    passing = Pass(rig)
    passing.run(lambda: [write_something(rig, rng) for _ in range(rng.randrange(4))])
    assert passing.scrub.is_done


@pytest.mark.case(76)
@pytest.mark.parametrize("key", [b"k000", b"k020", b"k039"])
@pytest.mark.parametrize("seed", seeds(3, 8))
def test_a_vanished_key_is_found_during_any_writes(key: bytes, seed: int) -> None:
    rng = random.Random(seed)
    rig = filled()
    passing = Pass(rig)

    def write() -> None:
        rig.write(
            *(put(n, b"l%03d" % rng.randrange(60)) for n in range(2)), put(7, b"a%03d" % rng.randrange(60))
        )

    for _ in range(rng.randrange(4)):
        passing.step(write)
    # The key's row of the index vanishes, as with a damaged page.
    row = rig.tables.get(Table.INDEX, key)
    assert row is not None
    rig.tables.delete(Table.INDEX, key)
    with pytest.raises(VanishedError, match="keys have vanished"):
        passing.run(write)


def test_a_key_that_vanishes_behind_the_cursor_is_found_by_the_next_pass() -> None:
    rig = filled()
    first = Pass(rig)
    while not first.scrub.wants_sums:
        first.step()
    first.step()
    rig.tables.delete(Table.INDEX, b"k001")
    first.run()
    with pytest.raises(VanishedError, match="keys have vanished"):
        Pass(rig).run()


def change_of(rig: Rig, key: bytes) -> bytes:
    row = rig.tables.get(Table.INDEX, key)
    assert row is not None
    return change_key(*read_index(key, row)[:2])


DAMAGE: dict[str, tuple[Callable[[Rig], tuple[Table, bytes]], str]] = {
    "a live change": (lambda rig: (Table.CHANGES, change_of(rig, b"k010")), "no change was found"),
    "the last change": (
        lambda rig: (Table.CHANGES, change_key(rig.machine.revision, 0)),
        "no change was found",
    ),
    "a change of the past": (lambda _: (Table.CHANGES, change_key(5, 0)), "no change was found"),
    "a milestone": (
        lambda rig: (Table.MILESTONES, next(key for key, _ in rig.tables.scan(Table.MILESTONES))),
        "has lost its milestone",
    ),
    "a key of a lease": (lambda _: (Table.HOT, attachment_key(5, b"k007")), "lease 5"),
    "the users": (lambda _: (Table.HOT, USERS_KEY), "row with the users"),
}


@pytest.mark.parametrize("what", DAMAGE)
def test_a_missing_row_is_found(what: str) -> None:
    rig = filled()
    where, message = DAMAGE[what]
    table, key = where(rig)
    assert rig.tables.delete(table, key)
    with pytest.raises(VanishedError, match=message):
        Pass(rig).run()


@pytest.mark.case(56)
@pytest.mark.parametrize("table", Table)
def test_a_flipped_bit_in_any_row_is_found(table: Table) -> None:
    sound = filled(12)
    sound.write(put(1, b"s"), session=sound.register(9))
    for key, row in list(sound.tables.scan(table)):
        rig = Rig()
        rig.tables = copy.deepcopy(sound.tables)
        rig.tables.put(table, key, row[:-1] + bytes([row[-1] ^ 0x10]))
        with pytest.raises(DataLossError):
            Pass(rig).run()


def test_a_milestone_without_its_change_is_found() -> None:
    rig = filled()
    key, row = next(rig.tables.scan(Table.MILESTONES))
    rig.tables.put(Table.MILESTONES, milestone_key(b"k003", 3), row)
    assert key
    with pytest.raises(DataLossError):
        Pass(rig).run()


def test_a_pass_during_which_too_many_keys_change_ends_without_a_verdict(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(SumChanges, "KEYS_MAX", 3)
    rig = filled()
    passing = Pass(rig)
    passing.run(lambda: rig.write(*(put(n, b"k%03d" % n) for n in range(6))))
    assert passing.scrub.is_lost


def test_a_state_that_is_replaced_during_a_pass_does_not_count_as_damaged() -> None:
    rig = filled()
    passing = Pass(rig)
    while not passing.scrub.wants_sums:
        passing.step()
    passing.step()
    # The machine goes over to other files with the same rows. From here on, no changes are recorded for the
    # pass.
    rig.machine.adopt(rig.tables)
    passing.run(lambda: rig.write(put(1, b"k000", b"other")))
    assert passing.scrub.is_lost


@pytest.mark.gate
def test_no_message_names_a_key() -> None:
    """Messages go to logs, from which an erase can't remove a key."""
    for table in (Table.INDEX, Table.MILESTONES, Table.CHANGES):
        rig = filled()
        for row_key, row in list(rig.tables.scan(table)):
            damaged = copy.deepcopy(rig)
            with damaged.tables.write() as tables:
                tables.put(table, row_key, row[:-1] + bytes([row[-1] ^ 1]))
            passing = Pass(damaged)
            with pytest.raises(DataLossError) as raised:
                passing.run()
            assert "k0" not in str(raised.value)
            assert b"k0".hex() not in str(raised.value)
    rig = filled()
    with rig.tables.write() as tables:
        tables.delete(Table.INDEX, b"k000")
        row = tables.get(Table.CHANGES, change_key(rig.machine.revision, 0))
        assert row is not None
        tables.delete(Table.CHANGES, change_key(rig.machine.revision, 0))
    with pytest.raises(DataLossError) as raised:
        Pass(rig).run()
    assert "k0" not in str(raised.value)
