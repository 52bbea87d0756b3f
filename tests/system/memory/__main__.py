"""Floods a node with the largest answers of each method. Prints the nodes' peaks of memory, the longest
small call beside the flood, and the outcomes. Exits with 1 after a peak over the bound, an election, or a
failed small call. Run it on a quiet machine.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import sys
import tempfile
from pathlib import Path

from raftstate.server.rpc.budgets.rlimit import raise_files_limit
from tests.system.memory.cases import CASES, UPLOADS
from tests.system.memory.doors import ANSWERED
from tests.system.memory.flood import Flood, Round, restart_all, watched_cluster


async def play(flood: Flood, given: argparse.Namespace) -> list[Round]:
    rounds, chosen = (
        [],
        [
            case
            for case in (UPLOADS if given.uploads else CASES)
            if any(text in case.name for text in given.only or [""])
        ],
    )
    async with flood.filled():
        doors = [door for door in flood.doors if door.name in given.doors]
        plans = [([case], [door]) for case in chosen for door in doors if door.takes(case)]
        for some, through in (
            [([case for case in chosen if case.answer_bytes], doors)] if given.together else plans
        ):
            rounds.append(
                await flood.run(some, through, given.callers, given.seconds, reads=not given.stalled)
            )
            print(rounds[-1], flush=True)
    return rounds


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.memory", description=__doc__)
    parser.add_argument(
        "only", nargs="*", metavar="TEXT", help="only the cases whose names have one of these"
    )
    parser.add_argument("--nodes", type=int, default=3, metavar="N")
    parser.add_argument("--callers", type=int, default=1_000, metavar="N", help="of each case and door")
    parser.add_argument("--seconds", type=float, default=5, metavar="S", help="the timeout of a call")
    parser.add_argument("--memory", type=int, default=128, metavar="MIB", help="client_memory_bytes")
    parser.add_argument("--doors", default="grpc,tcp,json")
    parser.add_argument("--at-leader", action="store_true", help="call the leader, and not a follower")
    parser.add_argument("--stalled", action="store_true", help="the callers read nothing")
    parser.add_argument("--together", action="store_true", help="all large cases at once")
    parser.add_argument("--uploads", action="store_true", help="large requests; each caller takes 8 MB")
    given = parser.parse_args()

    logging.disable()
    raise_files_limit()
    with (
        tempfile.TemporaryDirectory() as folder,
        watched_cluster(Path(folder), given.nodes, given.memory) as (cluster, peaks, bound_mb),
    ):
        rounds = asyncio.run(play(Flood(cluster, peaks, at_leader=given.at_leader), given))
        rounds.append(restart_all(cluster, peaks))
        print(rounds[-1])
    peak_mb = max(peak for each in rounds for peak in each.peaks_mb.values())
    print(f"the highest peak is {peak_mb} MB; the bound is {bound_mb} MB")
    has_trouble = any(each.elections or each.small_errors or each.lone != ANSWERED for each in rounds)
    return int(peak_mb > bound_mb or has_trouble)


if __name__ == "__main__":
    sys.exit(main())
