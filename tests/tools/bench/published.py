"""The stored figures, and the functions that write them into the README and the manual."""

from __future__ import annotations

import json
import runpy
from typing import Any

import pytest

from bench import plots
from bench.output import ROOT

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "docs")  # the scripts import their neighbours
    readme = runpy.run_path(str(ROOT / "docs" / "readme_figures.py"))["readme"]
    measurements = runpy.run_path(str(ROOT / "docs" / "performance_page.py"))["measurements"]


def stored() -> dict[str, Any]:
    return json.loads(plots.RESULTS.read_text())
