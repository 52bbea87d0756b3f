"""A batch of plain puts takes a short way, with the same rows, answers and digests as the general one."""

from __future__ import annotations

from random import Random

import msgspec
import pytest

from raftstate.pb.v1.pipeline_pb2 import Command
from raftstate.protocol.wrapped_keys import REQUIRED
from raftstate.server.machine.commands import batch as batch_module
from raftstate.server.machine.commands import checks, items
from raftstate.server.machine.limits import SESSION_WINDOW
from raftstate.server.machine.types import Register, SessionId
from raftstate.server.raft.types import Entry
from tests.server.machine.rig import Rig, batch, delete, entry, grant, put


def _command(random: Random, serial: int) -> Command:
    key = b"k%d" % random.randrange(6)
    plain = put(serial, key, random.randbytes(random.randrange(40)))
    with_unknown_field = Command.FromString(plain.SerializeToString() + b"\xf8\x07\x01")
    others = [
        *(put(serial, b""), put(serial, key, lease=1), put(serial, key, needs=b"k0"), with_unknown_field),
        *(put(serial, REQUIRED), *[delete(serial, REQUIRED)] * 4, delete(serial, key), grant(serial, 1)),
        *[put(serial, key, prev_kv=True)] * 4,
    ]
    return plain if random.random() < 0.85 else random.choice(others)


def _random_log(random: Random) -> list[Entry]:
    """Return batches with new, repeated and stale serials, and some beyond the window."""
    log = [entry(1, Register(7, 0))]
    for index in range(2, 900):
        floor, session = 20 * (index // 5) + 1, random.choice((None, SessionId(1, 7), SessionId(1, 7)))
        serials = [*range(max(1, floor - 1), floor + 30), floor + SESSION_WINDOW - 1, floor + SESSION_WINDOW]
        commands = [_command(random, serial) for serial in random.sample(serials, random.randrange(5))]
        log.append(entry(index, batch(*commands, session=session, floor=floor if session else 0)))
    return log


@pytest.mark.case(134)
@pytest.mark.parametrize("session_bytes_max", [200, batch_module.SESSION_BYTES_MAX])
def test_a_batch_of_puts_gives_the_same_rows_answers_and_digests_on_both_ways(
    session_bytes_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run() -> list[object]:
        rig = Rig()
        return [*(rig.apply(*log[at : at + 3]) for at in range(0, len(log), 3)), rig.tables.dump()]

    def check_without_pairs(*arguments, **options) -> checks.BatchCheck:
        return msgspec.structs.replace(checks.check_batch(*arguments, **options), pairs=[])

    log, short_ways, put_all = _random_log(Random(session_bytes_max)), [], batch_module._put_all
    monkeypatch.setattr(batch_module, "SESSION_BYTES_MAX", session_bytes_max)
    monkeypatch.setattr(batch_module, "_put_all", lambda *given: short_ways.append(1) or put_all(*given))
    short, count = run(), len(short_ways)
    monkeypatch.setattr(items, "check_batch", check_without_pairs)
    for got, expected in zip(short, run(), strict=True):
        assert got == expected
    assert 100 < count == len(short_ways) < len(log) - 100
