"""What the tests of memory share: a clock, and an embedding that knows two topics."""

from __future__ import annotations

import re
from dataclasses import dataclass

import pytest

from raftstate.models.base import records

TOPICS = ("tea|coffee|drink", "dog|cat|pet")


def embed(texts):
    return [[*(len(re.findall(topic, text)) for topic in TOPICS), 0.1] for text in texts]


def texts(memories):
    return [each.text for each in memories]


@dataclass
class Clock:
    now_ms: int = 1_800_000_000_000


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(records, "now_ms", lambda: clock.now_ms)
    return clock


def noisy_embed(texts):
    print("Batches: 100%")
    return embed(texts)
