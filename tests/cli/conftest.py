from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from raftstate.cli._shared.remote import ClusterOptions
from tests.cli.fake_client import FakeClient


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> FakeClient:
    """Replace the cluster's client in all commands by a fake one."""
    fake = FakeClient()

    @contextmanager
    def client(options: ClusterOptions) -> Iterator[FakeClient]:
        fake.opened.append((options.url, options.timeout))
        yield fake

    monkeypatch.delenv("RAFTSTATE_URL", raising=False)
    monkeypatch.setattr(ClusterOptions, "client", client)
    monkeypatch.setattr(ClusterOptions, "reader", lambda options, **_: client(options))
    return fake
