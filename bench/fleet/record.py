"""Puts the output of `python -m bench fleet --json FILE` into bench/results.json."""

from __future__ import annotations

import argparse
import json
from pathlib import Path

from bench.output import RESULTS, write_json


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="python -m bench.fleet.record", description=__doc__)
    parser.add_argument("file", type=Path, metavar="FILE")
    file = parser.parse_args().file
    try:
        run = json.loads(file.read_text("utf-8"))
    except (OSError, ValueError) as error:
        parser.error(f"can't record {file}: {error}")
    if not isinstance(run, dict) or run.get("workload") != "fleet":
        parser.error(f"can't record {file}: it is not the output of `python -m bench fleet --json`")
    write_json(str(RESULTS), json.loads(RESULTS.read_text("utf-8")) | {"fleet": run})
    print(f"recorded a fleet of {run['programs']:,}, at commit {run['commit']}")


if __name__ == "__main__":
    main()
