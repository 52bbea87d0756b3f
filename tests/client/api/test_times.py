"""A client finds the revision for a time."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.client.api.times import time_ms


def test_a_time_gives_the_revision_that_was_the_latest_then(tmp_path: Path) -> None:
    with raftstate.connect(f"embedded:{tmp_path}") as store:
        made = store.put("k", b"v").revision
        found = store.revision_at(time.time() + 60)
        assert (found.revision, found.next) == (made, None)
        assert found.oldest.revision <= made == found.newest.revision
        assert store.revision_at(datetime.now(UTC) + timedelta(seconds=60)) == found
        with pytest.raises(raftstate.OutOfRangeError, match="known are times from"):
            store.revision_at(0)


def test_a_datetime_of_any_time_zone_is_converted() -> None:
    assert time_ms(datetime.fromisoformat("1970-01-02T01:00:00.5+01:00")) == 86_400_500 == time_ms(86_400.5)


@pytest.mark.parametrize(
    ("given", "says"),
    [
        (datetime(2026, 1, 1), "has no time zone"),
        (-1, "must be a datetime with a time zone, or seconds since 1970, got -1"),
        (float("nan"), "got nan"),
        (1e300, "got 1e"),
        ("yesterday", "got 'yesterday'"),
        (True, "got True"),
    ],
)
def test_an_invalid_time_is_refused(given: Any, says: str) -> None:
    with pytest.raises(raftstate.InvalidArgumentError, match=says):
        time_ms(given)
