"""Held jobs, cancels and keys with a TTL outlast an upgrade."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftstate
from tests.compat import cancels, with_typed
from tests.compat.lasting import work
from tests.compat.releases import each_with
from tests.compat.stored import places

pytestmark = pytest.mark.parametrize("release", each_with("cancels.json"))


@pytest.fixture
def store(
    release: Path, place: str, tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[raftstate.Client]:
    server = request.getfixturevalue("postgres") if place == "postgres" else None
    with (
        with_typed.opened(release / "cancels.tar.xz", place, tmp_path, server) as (url, _),
        raftstate.connect(url, timeout=60) as store,
    ):
        yield store


@places
def test_cancelled_jobs_undo_each_step_once(
    store: raftstate.Client, release: Path, place: str, tmp_path: Path
) -> None:
    programs = cancels.Programs(tmp_path / "effects")
    assert cancels.read(store, programs) == json.loads((release / "cancels.json").read_text())[place]
    work(store, programs.trip)
    for job in store.queue(programs.trip).jobs():
        assert job.send(cancels.RECEIPT, "here")
    work(store, programs.trip)
    assert [job.status for job in store.queue(programs.trip).jobs()] == ["cancelled"] * 2
    effects = sorted((tmp_path / "effects").read_text().splitlines())
    assert effects == ["undoing: release hotel", "unseen: release flight", "unseen: release hotel"]


@places
def test_a_held_job_waits_for_its_answer(store: raftstate.Client, tmp_path: Path) -> None:
    programs = cancels.Programs(tmp_path / "effects")
    with pytest.warns(RuntimeWarning, match="is held"):
        work(store, programs.sale)
    assert not (tmp_path / "effects").exists()
    assert store.queue(programs.sale).job("held").send("raftstate.held", True)
    work(store, programs.sale)
    assert store.queue(programs.sale).job("held").status == "cancelled"
    assert (tmp_path / "effects").read_text().splitlines() == ["audit", "refund"]


@pytest.mark.gate
@pytest.mark.parametrize("place", ["folder"])  # only there does time stand still while a store is closed
def test_keys_keep_their_ttl_and_their_shared_lease(store: raftstate.Client) -> None:
    [(value, lease)] = {(pair.value, pair.lease) for pair in map(store.get, cancels.CODES)}
    assert value == b"492817"
    assert 0.9 * cancels.TTL_S < store.lease(id=lease).time_to_live().remaining_s <= 1.1 * cancels.TTL_S
    assert store.lease(id=lease).revoke() == len(cancels.CODES)
