"""Random jobs have the right effects through faults of the store, SIGTERM, cancels and retries."""

from __future__ import annotations

import pytest

from tests.support.postgres_server import needs_postgres
from tests.support.sqlite_file import ON_SQLITE
from tests.system.effects.__main__ import main

pytestmark = pytest.mark.processes


@pytest.mark.gate
@pytest.mark.parametrize("engine", ["folder", pytest.param("sqlite", marks=ON_SQLITE)])
def test_a_few_programs_have_the_right_effects(engine: str) -> None:
    assert main(["--programs", "30", "--stalls", "0", "--without", "kill", "--engine", engine]) == 0


@pytest.mark.slow
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize(
    ("engine", "programs"),
    [
        ("folder", 60),
        pytest.param("folder", 2_000, marks=pytest.mark.prove),
        pytest.param("nodes", 200, marks=pytest.mark.prove),
        pytest.param("sqlite", 200, marks=[pytest.mark.prove, pytest.mark.sqlite]),
        pytest.param("postgres", 200, marks=[pytest.mark.prove, pytest.mark.postgres, needs_postgres]),
    ],
)
def test_many_programs_have_the_right_effects(engine: str, programs: int) -> None:
    assert main(["--programs", str(programs), "--engine", engine]) == 0
