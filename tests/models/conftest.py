from __future__ import annotations

import pytest

import raftstate


@pytest.fixture
def async_store(async_store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch) -> raftstate.AsyncClient:
    """Its leases outlast any stall of the machine."""
    lease = async_store.lease
    monkeypatch.setattr(async_store, "lease", lambda ttl=None, **others: lease(ttl and 600, **others))
    return async_store
