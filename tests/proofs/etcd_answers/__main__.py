"""Compares a node's answers with those of a real etcd. Exit code 0: equal; 1: different; 2: it can't run."""

from __future__ import annotations

import argparse
import secrets
import shutil
import sys
import tempfile
from pathlib import Path

from tests.proofs.etcd_answers.comparison import Comparison, DifferenceError, servers


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.proofs.etcd_answers", description=__doc__)
    parser.add_argument("--count", type=int, default=30_000, help="number of random requests (30000)")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(1_000_000), help="(random)")
    parser.add_argument("--etcd", default="etcd", metavar="PROGRAM", help="(etcd on the PATH)")
    options = parser.parse_args()
    if options.count < 1:
        parser.error(f"--count is at least 1, not {options.count}")
    if shutil.which(options.etcd) is None:
        parser.error(f"there is no program {options.etcd}; on Debian: apt-get install etcd-server")
    print(f"seed {options.seed}", flush=True)
    with (
        tempfile.TemporaryDirectory(prefix="raftstate-etcd-answers-") as folder,
        servers(Path(folder), options.etcd) as doors,
    ):
        comparison = Comparison(doors, options.seed)
        try:
            comparison.run(options.count)
        except DifferenceError as difference:
            print(f"DIFFERENT: {difference}")
            return 1
    print(f"EQUAL: {comparison.sent:,} random requests\n{'gRPC':>8}{'JSON':>8}")
    for what in sorted({what for _, what in comparison.equal}):
        print(f"{comparison.equal['gRPC', what]:8,}{comparison.equal['JSON', what]:8,}  {what}")
    for reason, count in comparison.avoided.most_common():
        print(f"{count:,} more were not sent: {reason}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
