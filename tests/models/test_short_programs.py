"""Rows level off although nobody runs `upkeep`, each program does one thing, and no name ever returns."""

from __future__ import annotations

import random

import pytest

import raftstate
from raftstate.models.base import ttl
from tests.models.catalog import MODELS
from tests.models.older import Clock

pytestmark = pytest.mark.gate


def do_job(store, name, owner, keep=86_400_000):
    queue = store.queue(name, keep=keep)
    job = queue.add(owner=owner)
    with queue.worker(lambda job: None):
        job.result()


WRITERS = {name: model.write for name, model in MODELS.items()} | {"queue": do_job}


@pytest.mark.parametrize("kind", WRITERS)
def test_rows_level_off_behind_things_that_stay(url, connect_options, monkeypatch, kind):
    clock, write = Clock(monkeypatch), WRITERS[kind]
    monkeypatch.setattr(ttl, "random", random.Random(0))

    def program(name, **keep):
        monkeypatch.setattr(ttl, "_cursors", {})  # as in a new process
        with raftstate.connect(url, **connect_options) as store:
            write(store, name, f"owner of {name}", **keep)
            return store.range(count_only=True).count

    rows_of_ten = [program(f"run {number:03}") for number in range(10)][-1]
    counts = []
    for number in range(10, 50):
        clock.tick(100)
        counts.append(program(f"run {number:03}", keep=60))
    assert min(counts[-10:]) < 2.5 * rows_of_ten  # with all 40, there would be more than 4 times as many
