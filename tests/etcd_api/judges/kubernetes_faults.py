"""Kubernetes loses no object and no event, while nodes are killed and cut off for many minutes."""

from __future__ import annotations

import itertools
import random
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor

from tests.etcd_api.api_server import PROGRAMS, ApiServer
from tests.etcd_api.config_maps import ConfigMaps
from tests.etcd_api.nodes import Nodes
from tests.etcd_api.partition import cut_off
from tests.etcd_api.trial import Trial
from tests.support.waiting import until

NEEDS = (*PROGRAMS, "nft")
_WRITERS = 6
_UPDATES_PER_OBJECT = 3
_WRITER_PAUSE_S = 0.5
_CHANGES_BETWEEN_FAULTS = 100
_FAULTS = (
    ("kill", "the leader"),
    ("cut off", "the leader"),
    ("kill", "a majority"),
    ("cut off", "a follower"),
    ("kill", "a follower"),
)


def run(trial: Trial) -> None:
    with trial.nodes() as nodes:
        api = ApiServer(nodes)
        # The cache starts anew when its node loses the leader, and then tells watchers to list again.
        # Without it, each event comes from the store, and no gap has an excuse.
        api.start("api-server", "--watch-cache=false --etcd-compaction-interval=2m")
        api.start_controllers("--leader-elect=false")
        stopped = threading.Event()
        with ConfigMaps(api, "faults") as maps, ThreadPoolExecutor(_WRITERS) as pool:
            writers = [pool.submit(_write, maps, f"w{number}", stopped) for number in range(_WRITERS)]
            try:
                _cause_faults(trial, nodes, maps, writers)
            finally:
                stopped.set()
            for writer in writers:
                writer.result()
            with trial.test(f"none of {len({each.name for each in maps.acknowledged}):,} objects is lost"):
                maps.assert_all_stored()
            with trial.test(f"the watcher saw each of {len(maps.acknowledged):,} changes once and in order"):
                maps.assert_all_seen()


def _write(maps: ConfigMaps, prefix: str, stopped: threading.Event) -> None:
    numbers = itertools.count()
    while not stopped.wait(_WRITER_PAUSE_S):
        change = maps.create(f"{prefix}-{next(numbers)}")
        for _ in range(_UPDATES_PER_OBJECT):
            change = maps.update(change)


def _cause_faults(trial: Trial, nodes: Nodes, maps: ConfigMaps, writers: list[Future[None]]) -> None:
    began, faults = time.monotonic(), itertools.cycle(_FAULTS)
    _wait_for_changes(maps, writers)
    while time.monotonic() - began < trial.minutes * 60:
        action, target = next(faults)
        leader = nodes.leader()
        follower = (leader + random.choice((1, 2))) % 3
        victims = {"the leader": [leader], "a follower": [follower], "a majority": [leader, follower]}[target]
        if action == "kill":
            nodes.crash(*victims)
        else:
            with cut_off(nodes, *victims):
                nodes.leader(without=victims[0])
                time.sleep(random.uniform(1, 12))
        _wait_for_changes(maps, writers)
        so_far = (
            f"{time.monotonic() - began:.0f} s, {len(maps.acknowledged):,} changes,"
            f" {len(maps.write_errors)} retries, {len(maps.watch_errors)} broken watches"
        )
        trial.report(f"{action} {target}, and writes go on", "passed", so_far)


def _wait_for_changes(maps: ConfigMaps, writers: list[Future[None]]) -> None:
    goal = len(maps.acknowledged) + _CHANGES_BETWEEN_FAULTS
    until(lambda: len(maps.acknowledged) >= goal or any(map(Future.done, writers)))
    for writer in filter(Future.done, writers):
        writer.result()  # only an error ends a writer early
