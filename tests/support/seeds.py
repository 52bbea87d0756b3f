"""Seeds for randomized tests."""

from __future__ import annotations

import pytest


def seeds(first: int, count: int) -> list[object]:
    """Return `count` seeds as test parameters. All after the first `first` ones are marked slow."""
    return [*range(first), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(first, count))]
