"""Parameters for the tests of the releases' stored keys and jobs, and what the releases have recorded."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from raftstate.client import Client
from tests.compat.releases import each_with
from tests.support.postgres_server import ON_POSTGRES

TIMEOUT_S = 30.0
releases = pytest.mark.parametrize("release", each_with("held.json"))
places = pytest.mark.parametrize(
    "place",
    [
        pytest.param("sqlite", marks=pytest.mark.sqlite),
        pytest.param("folder", marks=pytest.mark.gate),
        pytest.param("export", marks=pytest.mark.gate),
        pytest.param("postgres", marks=ON_POSTGRES),
    ],
)


def contents(release: Path, name: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((release / "held.json").read_text())[name]
    return found


def versions(client: Client) -> set[int]:
    return {node.machine_version for node in client.status()}
