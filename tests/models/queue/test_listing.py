"""Jobs are listed by pages."""

from __future__ import annotations

from base64 import urlsafe_b64decode
from typing import Any

import pytest

import raftstate
from raftstate.models import AsyncJob
from raftstate.models.queue.stored.rows import JobRows
from tests.models.queue import queues
from tests.models.queue.settling import DAY, ids, settle

clock = queues.clock


@pytest.mark.gate
async def test_pages_add_up_to_the_list(store: raftstate.AsyncClient) -> None:
    async def run(job: AsyncJob) -> None:
        if job.data % 3:
            await job.receive("word", question="?")

    queue = store.queue("q")
    for number in range(24):
        await queue.add(number, owner="annabel" if number % 2 else None, delay=DAY * (number % 5 == 0))
    await settle(queue, run)
    owned = {"owner": "annabel"}
    chosen: list[dict[str, Any]] = [
        {},
        {"status": "delayed"},
        owned,
        owned | {"status": "done"},
        {"topic": "word"},
    ]
    for filters in [each | {"newest_first": flag} for each in chosen for flag in (False, True)]:
        found, after = [], None
        while page := [job async for job in queue.jobs(limit=2, after=after, **filters)]:
            found, after = found + page, page[-1].cursor
            assert len(page) <= 2
            assert b"annabel" not in urlsafe_b64decode(f"{after}==")
        assert [job.id for job in found] == await ids(queue, **filters) != []
        times = [job.created_at for job in found]
        assert not filters["newest_first"] or times == sorted(times, reverse=True)


async def test_a_page_of_an_owner_opens_only_its_jobs(
    store: raftstate.AsyncClient, clock: queues.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue, read, opened = store.queue("q"), JobRows._read_many, list[bytes]()
    for number in range(8):
        clock.now_s += number % 2
        await queue.add(id=str(number), owner="ann")
    monkeypatch.setattr(
        JobRows, "_read_many", lambda rows, keys, limit: opened.extend(keys) or read(rows, keys, limit)
    )
    page = [job async for job in queue.jobs(owner="ann", newest_first=True, limit=2)]
    assert ([job.id for job in page], len(opened)) == (["7", "5"], 2)
    await page[-1].delete()
    assert await ids(queue, owner="ann", newest_first=True, limit=2, after=page[-1].cursor) == ["6", "3"]
    for wrong in ("", "é", "7", "AAAA", 7):
        with pytest.raises(raftstate.InvalidArgumentError, match="after must be the `cursor`"):
            await ids(queue, after=wrong)
