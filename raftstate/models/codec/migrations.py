"""The type of `migrations=`, which brings values of earlier versions of a program up to date."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

Migrations = Sequence[Callable[[Any], Any]]
"""Each function takes a state as plain data and returns it in the next version."""
