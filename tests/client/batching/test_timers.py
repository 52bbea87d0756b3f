"""Deadlines work with the handle that uvloop returns for a time that is near: it has no `when`."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

import raftstate
from raftstate.client.batching import reads
from raftstate.engines.sqlite.writer import Job
from raftstate.engines.sqlite.writes import WriteStream


class BareTimers:
    """The running loop, with timers that can only be cancelled."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.time = self._loop.time

    def call_at(self, *arguments):
        return SimpleNamespace(cancel=self._loop.call_at(*arguments).cancel)


async def test_a_read_that_gets_no_turn_ends_at_its_deadline(monkeypatch):
    monkeypatch.setattr(reads, "READS_MAX", 0)
    waiting = reads.Reads(None, None)
    waiting._loop = BareTimers()
    with pytest.raises(raftstate.DeadlineError, match="not sent within"):
        await asyncio.wait_for(waiting.read(None, None, 0.001), 10)


@pytest.mark.sqlite
async def test_a_write_that_waits_for_a_sqlite_file_is_withdrawn_at_its_deadline(tmp_path):
    stream = WriteStream(SimpleNamespace(file=SimpleNamespace(path=str(tmp_path / "state.db"))), {})
    stream._loop = BareTimers()
    job = Job(pytest.fail)
    stream._look_later(job, stream._loop.time())
    assert isinstance(await asyncio.wait_for(job.wait(), 10), raftstate.RaftstateError)
