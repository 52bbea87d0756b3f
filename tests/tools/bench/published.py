"""The stored figures of the benchmarks."""

from __future__ import annotations

import json
from typing import Any

from bench import plots


def stored() -> dict[str, Any]:
    return json.loads(plots.RESULTS.read_text())
