"""A replay of a random concurrent job sees what earlier runs saw, through kills, deploys and cancels."""

from __future__ import annotations

import pytest

from tests.support.postgres_server import needs_postgres
from tests.system.replays.__main__ import play

_SLOW = [pytest.mark.slow, pytest.mark.processes]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("store", "programs"),
    [
        pytest.param("sqlite", 60, marks=pytest.mark.sqlite),
        pytest.param("cluster", 40, marks=_SLOW),
        pytest.param("postgres", 40, marks=[*_SLOW, pytest.mark.postgres, needs_postgres]),
    ],
)
def test_replays_see_the_same_and_repeat_nothing(store: str, programs: int) -> None:
    summary = play(store, range(programs))

    assert not summary.failed, "\n".join(summary.lines())
    exercised = "parks", "kills", "deploys", "cancels", "messages", "events replayed", "errors forgotten"
    assert [what for what in exercised if not summary.figures[what]] == []
