"""A client with a master key, which soon notices a forgotten owner."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator

import pytest

import raftstate

MASTER = os.urandom(32)


@pytest.fixture
async def sealed(url: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[raftstate.AsyncClient]:
    monkeypatch.setattr("raftstate.encryption.keys.TRUST_S", 0.02)
    monkeypatch.setattr("raftstate.models.queue.worker.queue_loop._FORGOTTEN_S", 0.02)
    keys = raftstate.Keyring(lambda _: MASTER, "test")
    async with raftstate.connect_async(url, timeout=60, keys=keys) as store:
        yield store
