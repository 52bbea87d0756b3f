"""Runs programs and suites that were written for etcd on raftstate's nodes.

Each judge has namespaces of its own: it reaches only loopback, and its processes end with it.
tests/etcd_api/expected.py lists the expected failures and the tests that are left out. Any other failure
fails the run. The logs are in out/etcd-api.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from tests.etcd_api import expected, tools
from tests.etcd_api.trial import Trial, load_judge
from tests.etcd_api.verdict import COLUMNS, Result, Verdict

# The longest ones start first.
BY_DEFAULT = (
    "go",
    "kubernetes",
    "outages",
    "patroni",
    "restarts",
    "guarantees",
    "aetcd",
    "etcd3gw",
    "etcdctl",
    "security",
    "locks",
    "coredns",
)
JUDGES = (*BY_DEFAULT, "kubernetes-faults")
WITHOUT_CONTROL = "security"
"""It sets up users and keys with raftstate's commands."""


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.etcd_api", description=__doc__)
    parser.add_argument(
        "judges", nargs="*", metavar="JUDGE", help=f"{', '.join(JUDGES)}; default: all but the last"
    )
    parser.add_argument("--etcd", action="store_true", help="judge the etcd on PATH, as the control")
    parser.add_argument(
        "--match", default="", metavar="REGEX", help="of go, guarantees and restarts, only these tests"
    )
    parser.add_argument("--restarts", type=int, default=5, help="of restarts, for each kind; default: 5")
    parser.add_argument("--minutes", type=float, default=20, help="of kubernetes-faults; default: 20")
    parser.add_argument(
        "--jobs", type=int, default=2, help="judges at a time, and Go tests at a time; default: 2"
    )
    options = parser.parse_args()
    possible = [name for name in JUDGES if not (options.etcd and name == WITHOUT_CONTROL)]
    for name in options.judges:
        if name not in possible:
            parser.error(f"can't run {name}; choose from {', '.join(possible)}")
    options.judges = [name for name in possible if name in (options.judges or BY_DEFAULT)]
    return options


def run(trial: Trial) -> Verdict:
    """Run a judge in its namespaces, and show each result as it comes."""
    failures = expected.ON_ETCD if trial.on_etcd else expected.ON_RAFTSTATE
    total = None if trial.match else expected.TOTALS.get(trial.judge)
    verdict = Verdict(failures.get(trial.judge, {}), expected.LEFT_OUT.get(trial.judge, {}), total)
    if trial.folder.exists():
        shutil.rmtree(trial.folder)
    trial.folder.mkdir(parents=True)
    began = time.monotonic()
    command = [*tools.ISOLATED, sys.executable, "-m", "tests.etcd_api.trial", json.dumps(trial)]
    with subprocess.Popen(
        command, cwd=tools.ROOT, env=environment(), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        for line in process.stdout:
            result = Result(*json.loads(line))
            column, remark = verdict.add(result)
            text = f"{result.test} ({remark})" if remark else result.test
            print(f"{column:9}{trial.judge}: {text}\n", end="", flush=True)
    verdict.finish(process.returncode)
    verdict.seconds = time.monotonic() - began
    return verdict


def environment() -> dict[str, str]:
    """Leave out the user's proxies, and settings for other stores."""
    return {"PATH": tools.PATH, "LC_ALL": "C.UTF-8"} | {
        name: os.environ[name] for name in ("TMPDIR", "LD_LIBRARY_PATH") if name in os.environ
    }


def show(verdicts: dict[Trial, Verdict]) -> None:
    for trial, verdict in verdicts.items():
        if verdict.problems:
            print(f"\n{trial.judge} failed; its logs are in {trial.folder}", *verdict.problems, sep="\n  ")
    row = "{:18}{:>8}{:>10}{:>10}{:>8}{:>9}  {}".format
    print("\n" + row("judge", *COLUMNS, "seconds", "verdict"))
    for trial, verdict in verdicts.items():
        counts = (verdict.counts[column] for column in COLUMNS)
        print(row(trial.judge, *counts, round(verdict.seconds), "FAILED" if verdict.problems else "ok"))


def main() -> int:
    options = parse_options()
    judges = [load_judge(name) for name in options.judges]
    needs = {program for judge in judges for program in judge.NEEDS}
    tools.require(needs | {"etcd"} if options.etcd else needs)
    for judge in judges:
        if hasattr(judge, "prepare"):
            judge.prepare()
    trials = [
        Trial(name, options.etcd, options.match, options.minutes, options.jobs, options.restarts)
        for name in options.judges
    ]
    print(f"judging {'etcd' if options.etcd else 'raftstate'} by {', '.join(options.judges)}", flush=True)
    with ThreadPoolExecutor(options.jobs) as pool:
        verdicts = dict(zip(trials, pool.map(run, trials), strict=True))
    show(verdicts)
    return 1 if any(verdict.problems for verdict in verdicts.values()) else 0


if __name__ == "__main__":
    sys.exit(main())
