"""Adds the output of `python -m bench large --json FILE` to bench/results.json.

    python -m bench.large.record FILE [FILE ...]
    make docs

A run at the default sizes, beside etcd, becomes the comparison of docs/evidence/performance.md. Any other run
becomes a column in its table of further trials, and replaces an earlier one with the same sizes.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

from bench.large.data import KEYS_DEFAULT, VALUE_BYTES_DEFAULT
from bench.large.tables import describe_size
from bench.output import RESULTS, write_json
from bench.systems import OURS

TRIALS = "large_trials"


def merged(results: dict[str, Any], run: Any) -> dict[str, Any]:
    """Return the results with a run. Raises `ValueError` if it is no run of raftstate by `bench large`."""
    if not isinstance(run, dict) or run.get("workload") != "large" or OURS not in run["systems"]:
        raise ValueError(f"it is not the output of `python -m bench large --json` with {OURS}")
    if _size(run) == (KEYS_DEFAULT, VALUE_BYTES_DEFAULT, 0) and "etcd" in run["systems"]:
        return results | {"large": run}
    others = [trial for trial in results.get(TRIALS, []) if _size(trial) != _size(run)]
    return results | {TRIALS: sorted([*others, run], key=lambda trial: (trial["value_bytes"], _size(trial)))}


def recorded_trials() -> dict[str, Any]:
    """Return the further trials of the stored results, which `make bench` keeps without repeating them."""
    stored = json.loads(RESULTS.read_text("utf-8")) if RESULTS.exists() else {}
    return {TRIALS: stored[TRIALS]} if TRIALS in stored else {}


def _size(run: dict[str, Any]) -> tuple[int, int, int]:
    return run["keys"], run["value_bytes"], run["memory"] or 0


def main() -> None:
    """Run the command line. It writes nothing if one of the files is wrong."""
    parser = argparse.ArgumentParser(
        prog="python -m bench.large.record",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("files", nargs="+", type=Path, metavar="FILE")
    results, said = json.loads(RESULTS.read_text("utf-8")), []
    for file in parser.parse_args().files:
        try:
            run = json.loads(file.read_text("utf-8"))
            results = merged(results, run)
        except (OSError, ValueError) as error:
            parser.error(f"can't record {file}: {error}")
        place = "the comparison" if results.get("large") is run else "a further trial"
        said.append(f"recorded {describe_size(run)}, at commit {run['commit']}, as {place}")
    write_json(str(RESULTS), results)
    print("\n".join(said))


if __name__ == "__main__":
    main()
