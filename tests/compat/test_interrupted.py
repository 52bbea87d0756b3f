"""Interrupted steps, warnings and the time rows of children outlast an upgrade."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftstate
from raftstate.models.base.tuples import prefix_range
from tests.compat import interrupted, with_typed
from tests.compat.lasting import work
from tests.compat.releases import each_with
from tests.compat.stored import places

pytestmark = [pytest.mark.parametrize("release", each_with("interrupted.json")), places]


@pytest.fixture
def store(
    release: Path, place: str, tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[raftstate.Client]:
    server = request.getfixturevalue("postgres") if place == "postgres" else None
    with (
        with_typed.opened(release / "interrupted.tar.xz", place, tmp_path, server) as (url, _),
        raftstate.connect(url, timeout=60) as store,
    ):
        yield store


def test_jobs_name_the_steps_that_were_interrupted_before_the_upgrade(
    store: raftstate.Client, release: Path, place: str, tmp_path: Path
) -> None:
    programs = interrupted.Programs(tmp_path / "effects")
    before = json.loads((release / "interrupted.json").read_text())[place]
    assert interrupted.read(store, programs) == before
    slow, lost = store.queue(programs.bill).job("slow"), store.queue(programs.sale).job("lost")
    for job in (slow, lost):
        assert job.send(interrupted.GO, 1)
    with pytest.warns(RuntimeWarning, match="is held: This code has not come to 'charge'"):
        work(store, programs.bill, programs.sale)
    for job in (slow, lost):
        assert job.send("raftstate.held", True)
    work(store, programs.bill, programs.sale)
    assert interrupted.warnings(slow) == before["jobs"]["warned"]["warnings"]
    [warning] = interrupted.warnings(lost)
    assert warning.startswith("'charge' and a step of its lost try may not have been undone")
    assert not (tmp_path / "effects").exists()


def test_the_new_lists_lose_their_rows_with_their_jobs(store: raftstate.Client) -> None:
    """Listings don't need these rows, so only a delete shows that this code has the same keys for them."""

    def count_rows() -> list[int]:
        lists = ("pages", "added"), ("bills", "warned")
        return [len(store.range(*prefix_range(("queue", *each))).kvs) for each in lists]

    assert count_rows() == [2 * 4, 1]
    for queue in ("pages", "bills"):
        for job in list(store.queue(queue).jobs()):
            job.delete()
    assert count_rows() == [0, 0]
