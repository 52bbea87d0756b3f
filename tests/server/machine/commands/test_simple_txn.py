"""Simple transactions take a short way, with the same rows, answers and digests as the general one."""

from __future__ import annotations

from collections import Counter
from random import Random

import msgspec
import pytest

from raftstate.pb.v1.pipeline_pb2 import Command
from raftstate.pb.v1.txn_pb2 import Compare, RequestOp
from raftstate.protocol.wrapped_keys import PREFIX, REQUIRED
from raftstate.server.machine import leases
from raftstate.server.machine.commands import batch as batch_module
from raftstate.server.machine.commands import checked, checks
from raftstate.server.machine.commands.simple_txn import SimpleTxn, as_simple, run_simple
from raftstate.server.machine.commands.version_gate import is_long
from raftstate.server.machine.keyspace import Keyspace
from raftstate.server.machine.limits import SHORT_KEY_BYTES_MAX, TXN_OPERATIONS_MAX, VALUE_BYTES_MAX
from raftstate.server.machine.types import Batch, Envelope, Register, SessionId, TxnDone
from raftstate.server.raft.types import Entry
from tests.server.machine.rig import (
    Rig,
    batch,
    compare,
    delete,
    entry,
    grant,
    op_delete,
    op_put,
    op_range,
    put,
    revoke,
    txn,
)

KEYS = [*(b"k%d" % number for number in range(9)), PREFIX + b"owner", b"x" * SHORT_KEY_BYTES_MAX]
LEASE_KEYS_MAX = 3
"""So that leases get full."""


def _key(random: Random) -> bytes:
    return random.choice((b"", b"x" * (SHORT_KEY_BYTES_MAX + 1)) if random.random() < 0.01 else KEYS)


def _compare(random: Random) -> Compare:
    target = random.choice(("version", "create_revision", "mod_revision", "lease", "value"))
    operand = b"%d" % random.randrange(3) if target == "value" else random.choice((0, 0, 1, 2, 50))
    range_end = random.choice((b"l", b"k5", b"\0", b"x" * 2050)) if random.random() < 0.12 else b""
    made = compare(_key(random), random.choice(("==", "!=", ">", "<")), range_end, **{target: operand})
    if random.random() < 0.01:
        made.result = random.choice((-1, 4))  # type: ignore[assignment]
    if random.random() < 0.01:
        made.ClearField("target")
    return made


def _operation(random: Random) -> RequestOp:
    key, kind, is_odd = _key(random), random.random(), random.random() < 0.04
    if kind < 0.6:
        lease = random.choice((0, 0, 0, 1, 1, 2))
        needs = _key(random) if random.random() < 0.15 else b""
        return op_put(key, random.choice((b"", b"1", b"2")), prev_kv=is_odd, lease=lease, needs=needs)
    if kind < 0.9:
        return op_delete(key, b"k3" if random.random() < 0.04 else b"", prev_kv=is_odd)
    if kind < 0.99:
        return op_range(key, sort_order=9 * is_odd, revision=random.choice((0, 0, 3, 10**6)))
    return RequestOp()


def _command(random: Random, serial: int) -> Command:
    kind = random.random()
    if kind < 0.06:
        return grant(serial, random.choice((1, 2)))
    if kind < 0.07:
        return revoke(serial, 2)
    if kind < 0.11:
        return put(serial, REQUIRED) if random.random() < 0.15 else delete(serial, REQUIRED)
    when = [_compare(random) for _ in range(random.randrange(3))]
    then, otherwise = ([_operation(random) for _ in range(random.randrange(most))] for most in (5, 3))
    return txn(serial, when, then, otherwise)


def random_log(seed: int, entries: int) -> list[Entry]:
    """Return entries with all kinds of transactions: simple or not, invalid, and refused while they run."""
    random, log = Random(seed), [entry(1, Register(7, 0))]
    for index in range(2, entries + 1):
        commands = [_command(random, 10 * index + number) for number in range(random.randint(1, 6))]
        session = random.choice((None, SessionId(1, 7)))
        log.append(entry(index, batch(*commands, session=session, floor=10 * index if session else 0)))
    return log


@pytest.mark.gate
@pytest.mark.case(105)
@pytest.mark.parametrize("seed", range(2))
def test_both_ways_give_the_same_rows_answers_and_digests(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "LEASE_KEYS_MAX", LEASE_KEYS_MAX)
    ways: Counter[bool] = Counter()

    def counted(keyspace: Keyspace, simple: SimpleTxn) -> TxnDone | None:
        done = run_simple(keyspace, simple)
        ways[done is not None] += 1
        return done

    def run() -> list[object]:
        rig = Rig()
        return [*(rig.apply(*log[at : at + 3]) for at in range(0, len(log), 3)), rig.tables.dump()]

    log = random_log(seed, 500)
    monkeypatch.setattr(batch_module, "run_simple", counted)
    short = run()
    monkeypatch.setattr(checks, "as_simple", lambda _txn: None)
    for got, expected in zip(short, run(), strict=True):
        assert got == expected
    assert min(ways[True], ways[False]) > 100


@pytest.mark.case(108)
def test_a_compare_of_a_range_sees_the_writes_before_it_in_the_batch() -> None:
    def if_empty(serial: int) -> Command:
        return txn(serial, [compare(b"a", "==", b"c", version=0)], [op_put(b"x")])

    answers = Rig().write(if_empty(1), put(2, b"b"), if_empty(3), delete(4, b"b"), if_empty(5))
    assert [answers[serial].txn.succeeded for serial in (1, 3, 5)] == [True, False, True]


@pytest.mark.gate
@pytest.mark.case(109)
def test_a_node_that_has_checked_the_batches_before_ends_like_any_other(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(checked, "xxh3_64_intdigest", len)  # so that hashes collide
    receiver, other = Rig(), Rig()
    for each in random_log(3, 300):
        [item] = msgspec.msgpack.decode(each.data, type=Envelope).items
        if isinstance(item, Batch):
            raw = item.raw if each.index % 3 else item.raw.replace(b"k1", b"k2")
            parsed = checks.parse_batch(raw)
            receiver.machine.checked.add(raw, parsed, checks.check_batch(parsed))
        assert receiver.apply(each) == other.apply(each)
    assert receiver.tables.dump() == other.tables.dump()


@pytest.mark.gate
def test_the_limits_of_a_simple_transaction_are_those_of_any_other() -> None:
    def is_simple(command: Command) -> bool:
        found = as_simple(command.txn) is not None
        assert found == (checks.check(command) is None and not is_long(command))
        return found

    for more in (0, 1):
        sized = (
            txn(1, [compare(b"k", version=0)] * (TXN_OPERATIONS_MAX - 1 + more), [], [op_put(b"k")]),
            txn(1, then=[op_put(b"k", bytes(VALUE_BYTES_MAX + more))]),
            txn(1, then=[op_put(b"k", needs=bytes(SHORT_KEY_BYTES_MAX + more))]),
        )
        assert [is_simple(command) for command in sized] == [not more] * 3


def test_the_short_way_counts_its_answers_for_the_limit_of_a_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch_module, "BATCH_ANSWERS_BYTES_MAX", 100)
    commands = [txn(serial, then=[op_put(b"a"), op_delete(b"b")]) for serial in (1, 2, 3)]
    assert [answer.fault is None for answer in Rig().write(*commands).values()] == [True, True, False]
