"""The charts of Home."""

from __future__ import annotations

from datetime import UTC, datetime

from raftstate.ui.formats import Chart, chart
from raftstate.ui.status_poller import Sample


def lag_chart(*lags_ms: float | None) -> Chart:
    samples = [Sample(datetime.fromtimestamp(at, UTC), 0, 0, lag_ms) for at, lag_ms in enumerate(lags_ms)]
    return chart(samples, "visibility_lag_ms", 50)


def test_the_limit_is_always_in_the_picture_and_on_the_scale_of_the_line() -> None:
    assert lag_chart(0, 25) == Chart([[(0, 98), (100, 51)]], 25, 1, limit_y=4)
    assert lag_chart(50, 100) == Chart([[(0, 51), (100, 4)]], 100, 1, limit_y=51)


def test_an_unknown_lag_leaves_a_gap() -> None:
    assert lag_chart(0, 0, None, 0, None).lines == [[(0, 98), (25, 98)], [(75, 98)]]
    assert lag_chart(None) == Chart([], None, 1, limit_y=4)
