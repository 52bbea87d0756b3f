"""Checks all classes of the SDKs and many changes of classes, and prints the figures."""

from __future__ import annotations

import argparse
import logging
import sys
import tempfile
from collections import Counter

import raftstate
from tests.system.values.changes import HARMLESS, check_change
from tests.system.values.sdks import SDKS, check_sdk


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.values", description=__doc__)
    parser.add_argument("--sdks", nargs="*", choices=SDKS, default=[*SDKS])
    parser.add_argument("--values", type=int, default=3, help="for each class of an SDK")
    parser.add_argument("--changes", type=int, default=2_000)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    logging.disable()
    total, faults = Counter[str](), 0
    with tempfile.TemporaryDirectory() as folder, raftstate.connect(f"sqlite:///{folder}/state.db") as store:
        for package in options.sdks:
            outcomes = Counter[str]()
            for name, outcome, reason in check_sdk(store, package, options.seed, None, options.values):
                outcomes[outcome] += 1
                if outcome != "same":
                    print(f"  {name} is {outcome}: {reason:.400}")
            print(f"{package}: {dict(outcomes)}", flush=True)
            total += outcomes
    print(f"{total.total():,} classes: {dict(total)}")
    changes = Counter[str]()
    for seed in range(options.seed, options.seed + options.changes):
        change, outcome, story = check_change(seed)
        changes[outcome] += 1
        if outcome == "different" or (outcome == "error" and change in HARMLESS):
            faults += 1
            print(f"  {outcome}: {story}")
    print(f"{options.changes:,} changes of classes: {dict(changes)}")
    return int(bool(faults or total["different"] or 20 * total["refused"] > total.total()))


if __name__ == "__main__":
    sys.exit(main())
