"""The bank of the tests of payments."""

from __future__ import annotations

import pytest

from raftstate.models.queue.run import journal
from tests.models.queue.typed.payments.shop import Bank


@pytest.fixture
def bank(monkeypatch):
    monkeypatch.setattr(journal, "GAP_TIMEOUT_S", 0.1)
    monkeypatch.setattr(journal, "CALL_TIMEOUT_S", 0.3)
    return Bank()
