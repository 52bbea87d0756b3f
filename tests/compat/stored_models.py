"""Parameters for the tests of the releases' stored models, and of the frameworks' data among them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.compat import with_models
from tests.compat.releases import NEWEST, each_with, with_file
from tests.support.etcd_server import needs_etcd

releases = pytest.mark.parametrize("release", each_with("models.json", quick=("05b4839f",)))
forms = pytest.mark.parametrize("form", with_models.FORMS)
places = pytest.mark.parametrize("place", ["embedded", "backup", pytest.param("etcd", marks=needs_etcd)])
PROGRAMS = [
    pytest.param(
        release,
        package,
        id=f"{release.name}-{package}",
        marks=() if release.name == NEWEST else pytest.mark.slow,
    )
    for release in with_file("frameworks.json")
    for package in json.loads((release / "frameworks.json").read_text())
]
"""Each release with each framework that it knows."""


def recorded(release: Path, name: str) -> dict[str, Any]:
    return json.loads((release / "models.json").read_text())[name]


def skip_without(package: str) -> None:
    module = pytest.importorskip(package, reason=f"needs the package {package}; see docs/development.md")
    if package == "django" and module.VERSION < (6, 0):
        skip_without("django_tasks")  # `make bench` installs Django without it
