"""Answers leave from an open transaction. Whoever looks sees them, whatever happens to later entries."""

from __future__ import annotations

import asyncio
import errno
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from raftstate.errors import StorageError
from raftstate.server.machine.reader import Reader
from raftstate.server.machine.rows.hot_rows import read_meta
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.types import LongApply
from raftstate.server.node.environment import SnapshotFile
from raftstate.server.node.files import applier as applier_module
from raftstate.server.node.files import checkpoints
from raftstate.server.storage.state.buffer import BYTES_MAX
from raftstate.server.storage.waits import ColdError
from tests.server.node.files.rig import Rig, state_of, until_durable
from tests.support.waiting import until_async

ANSWERED = 3
Look = Callable[[Rig], Awaitable[int]]


@pytest.fixture(autouse=True)
def no_checkpoint_is_due(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoints, "CHECKPOINT_NS", 10**12)


async def answer(rig: Rig) -> None:
    """Answer some puts, and leave their transaction open."""
    rig.state.checkpoint(rig.index)
    for number in range(ANSWERED):
        await rig.apply(rig.entry(rig.puts([f"k{number}"], b"v")))
    _, open_rows = rig.state._opened._version.rows
    assert len(open_rows[Table.INDEX][0]) == ANSWERED


# -- ways to look: each returns how many of the puts it sees


async def gets(rig: Rig) -> int:
    with rig.state.read() as tables:
        return sum(Reader(tables).get(b"k%d" % number) is not None for number in range(ANSWERED))


async def scan(rig: Rig) -> int:
    with rig.state.read() as tables:
        return len(Reader(tables).range(b"", None).kvs)


async def count_keys(rig: Rig) -> int:
    with rig.state.read() as tables:
        return tables.count_between(Table.INDEX, b"", None)


async def history(rig: Rig) -> int:
    with rig.state.read() as tables:
        return len(list(tables.scan(Table.CHANGES)))


async def another_thread(rig: Rig) -> int:
    def look() -> int:
        with rig.state.read() as tables:
            return read_meta(tables).applied_index

    return await asyncio.to_thread(look)


async def rows_for_a_child(rig: Rig) -> int:
    with rig.state.read() as tables:
        return len(list(tables.commit().scan(Table.INDEX)))


async def snapshot(rig: Rig) -> int:
    made: asyncio.Future[SnapshotFile | BaseException] = asyncio.get_running_loop().create_future()
    rig.snapshot_disk.make(made.set_result)
    file = await made
    assert isinstance(file, SnapshotFile)
    return file.metadata.index


LOOKS = [gets, scan, count_keys, history, another_thread, rows_for_a_child, snapshot]


@pytest.mark.case(190)
@pytest.mark.parametrize("look", LOOKS)
async def test_a_view_right_after_an_answer_has_the_write(rig: Rig, look: Look) -> None:
    await answer(rig)
    assert await look(rig) == ANSWERED


@asynccontextmanager
async def aborted(rig: Rig, monkeypatch: pytest.MonkeyPatch, error: type[Exception]) -> AsyncIterator[None]:
    """The next entry is aborted after its writes. The thread that tries again hangs after the same writes."""
    apply, attempts, hangs, goes_on = rig.machine.apply, count(), threading.Event(), threading.Event()

    def disturbed(*arguments: Any, **options: Any) -> Any:
        results = apply(*arguments, **options)
        if not next(attempts):
            raise error
        hangs.set()
        goes_on.wait()
        return results

    monkeypatch.setattr(rig.machine, "apply", disturbed)
    later = asyncio.ensure_future(rig.apply(rig.entry(rig.puts(["k0", "later"], b"w"))))
    try:
        await until_async(hangs.is_set)
        yield
    finally:
        goes_on.set()
    assert [result.revision for result in await later] == [ANSWERED + 3]


@pytest.mark.case(191)
@pytest.mark.parametrize("look", LOOKS)
@pytest.mark.parametrize("error", [LongApply, ColdError])
async def test_an_abort_and_a_thread_that_hangs_hide_no_answered_write(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, look: Look, error: type[Exception]
) -> None:
    await answer(rig)
    async with aborted(rig, monkeypatch, error):
        assert await look(rig) == ANSWERED
    assert state_of(rig) == (ANSWERED + 1,) * 3


@pytest.mark.parametrize("look", LOOKS)
async def test_a_commit_that_fails_hides_no_answered_write(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, look: Look
) -> None:
    def full(*_: object) -> None:
        raise StorageError("the disk is full", detail={"errno": errno.ENOSPC})

    await answer(rig)
    monkeypatch.setattr(applier_module, "FULL_RETRY_S", 0.001)
    with monkeypatch.context() as patched:
        patched.setattr(rig.state._opened, "_commit", full)
        later = asyncio.ensure_future(rig.apply(rig.entry(rig.puts(["large"], bytes(5 * BYTES_MAX)))))
        await until_async(lambda: rig.applier.full is not None)
        assert await look(rig) == ANSWERED
    assert [result.revision for result in await later] == [ANSWERED + 2]


async def test_a_checkpoint_right_after_an_answer_has_the_write(tmp_path: Path) -> None:
    rig = Rig(tmp_path)
    await answer(rig)
    rig.applier.between_transactions(rig.applier.checkpoints.take)
    await until_durable(rig, ANSWERED)
    await rig.apply(rig.entry(rig.puts(["lost"], b"v")))
    rig.applier._failed = True  # so it takes no last checkpoint
    assert not await rig.close()
    again = Rig(tmp_path, create=False)
    assert state_of(again) == (ANSWERED,) * 3
    assert await again.close()


async def test_a_stop_right_after_an_answer_keeps_the_write(tmp_path: Path) -> None:
    rig = Rig(tmp_path)
    await answer(rig)
    assert await rig.close()
    again = Rig(tmp_path, create=False)
    assert state_of(again) == (ANSWERED,) * 3
    assert await again.close()
