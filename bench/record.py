"""Puts a part that was measured apart from the others into bench/results.json."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bench.output import RESULTS, write_json


def record(part: str, lack_of: Callable[[Any], str | None] = lambda _: None) -> None:
    """Run the command line. `lack_of`: returns what the docs would miss in a run; None: nothing."""
    parser = argparse.ArgumentParser(prog=f"python -m bench.{part}.record", description=__doc__)
    parser.add_argument("file", type=Path, metavar="FILE")
    file = parser.parse_args().file
    try:
        run = json.loads(file.read_text("utf-8"))
    except (OSError, ValueError) as error:
        parser.error(f"can't record {file}: {error}")
    if not isinstance(run, dict) or run.get("workload") != part:
        parser.error(f"can't record {file}: it is not the output of `python -m bench {part} --json`")
    lack = lack_of(run)
    if lack is not None:
        parser.error(f"can't record {file}: it lacks {lack}")
    write_json(str(RESULTS), json.loads(RESULTS.read_text("utf-8")) | {part: run})
    print(f"recorded {part}, at commit {run['commit']}")
