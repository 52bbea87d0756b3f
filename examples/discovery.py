"""A service registry, an elected scheduler and live settings that outlast the loss of a majority.

    python examples/discovery.py

It starts three nodes and three services. Each service registers itself, follows the settings, and campaigns
to be the scheduler. The program then kills the cluster's leader, a majority of the nodes, and the scheduler.
The services print their clients' warnings, so you see what they notice.
"""

from __future__ import annotations

import logging
import os
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from functools import partial
from itertools import takewhile
from pathlib import Path

import raftstate
from raftstate import Put
from raftstate.supervisor import LocalCluster

TTL_S = 3
TIMEOUT_S = 60
"""Calls wait this long for the cluster, which is longer than any outage here."""

Services = dict[bytes, subprocess.Popen[bytes]]
say = partial(print, flush=True)  # four processes share the output


def serve(store: raftstate.Client, name: str) -> None:
    """Run one service. A real one would register its address; this one shows the settings that it uses."""
    threading.Thread(target=schedule, args=(store, name), daemon=True).start()
    with (
        store.mirror("settings/") as settings,
        store.register(f"services/{name}", b"starting", ttl=TTL_S) as registration,
    ):
        while True:
            current = settings.snapshot()  # one revision, so `min` and `max` belong together
            registration.update(b"%s to %s workers" % (current["min"], current["max"]))
            settings.wait_changed(current.revision)


def schedule(store: raftstate.Client, name: str) -> None:
    """Write a plan five times a second while this service leads. Campaign again after a loss."""
    election = store.election("elections/scheduler", ttl=TTL_S)
    while True:
        try:
            with election.campaign(name.encode()) as leadership:
                plan = Put("plan", b"%d" % leadership.token)
                # `held()` is the fence: the store refuses the write if this service no longer leads.
                while store.txn().when(leadership.held()).then(plan).commit().succeeded:
                    time.sleep(0.2)
        except raftstate.LockLostError:
            say(f"    {name} campaigns again")


def configure(store: raftstate.Client, low: int, high: int) -> bytes:
    """Change two settings together. Return what a service shows when it uses them."""
    store.txn().then(Put("settings/min", b"%d" % low), Put("settings/max", b"%d" % high)).commit()
    return b"%d to %d workers" % (low, high)


def check(store: raftstate.Client, registry: raftstate.Mirror, services: Services, shown: bytes) -> None:
    """Wait until exactly these services are listed and use the settings, and a scheduler writes."""
    registry.sync()
    while (listed := registry.snapshot()) != dict.fromkeys(services, shown):
        registry.wait_changed(listed.revision, timeout=TIMEOUT_S)
    say(f"  registered: {b', '.join(sorted(listed)).decode()}, each with {shown.decode()}")
    with store.watch("plan") as plans:
        say(f"  the scheduler writes with token {int(plans.next(TIMEOUT_S).value)}")


def break_things(cluster: LocalCluster, store: raftstate.Client, services: Services) -> None:
    """Kill nodes and a service, and check the application after each kill."""
    with store.mirror("services/") as registry:
        check(store, registry, services, configure(store, 1, 2))

        cluster.kill(first := cluster.wait_for_leader())
        say(f"killed the cluster's leader, {first}")
        shown = configure(store, 3, 4)
        check(store, registry, services, shown)

        cluster.kill(second := cluster.wait_for_leader())
        say(f"killed {second}, too: the majority is gone for two TTLs")
        time.sleep(2 * TTL_S)
        say(f"  the mirror still lists {len(registry)} services, as of {registry.staleness_ms:.0f} ms ago")
        cluster.restart(first)
        cluster.restart(second)
        cluster.wait_for_leader()
        say("restarted both nodes")
        time.sleep(2 * TTL_S)  # by now, a lease that nobody renews has expired
        check(store, registry, services, shown)

        with store.election("elections/scheduler").observe() as schedulers:
            name = next(schedulers).value
        services.pop(name).kill()
        say(f"killed the scheduler, {name.decode()}")
        check(store, registry, services, configure(store, 5, 6))


def main(folder: Path) -> None:
    """Run the application through the kills, and check that the schedulers' writes never interleaved."""
    with (
        LocalCluster(folder, port=0) as cluster,
        raftstate.connect(cluster.url, timeout=TIMEOUT_S) as store,
        store.watch("plan") as plans,
        ExitStack() as cleanup,
    ):
        configure(store, 0, 1)
        services: Services = {}
        for name in ("web-1", "web-2", "web-3"):
            command = [sys.executable, __file__, cluster.url, name]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)
            services[name.encode()] = cleanup.enter_context(process)
            cleanup.callback(process.kill)
        say("started three nodes and three services")
        break_things(cluster, store, services)
        store.delete("plan")  # marks the end for the watch
        tokens = [int(event.value) for event in takewhile(lambda event: event.kind == "put", plans)]
    in_turns = tokens == sorted(tokens) and tokens[0] < tokens[-1]
    say(f"{len(tokens)} plans were written, and none by a scheduler after its successor:", in_turns)
    sys.exit(not in_turns)


def end_with_parent() -> None:
    """End a service when the program that started it has gone, even by a kill."""
    os.read(sys.stdin.fileno(), 1)
    os._exit(1)


if __name__ == "__main__":
    if sys.argv[1:]:
        url, service = sys.argv[1:]
        threading.Thread(target=end_with_parent, daemon=True).start()
        logging.basicConfig(stream=sys.stdout, format=f"    {service}: %(message)s")
        with raftstate.connect(url, timeout=TIMEOUT_S) as client:
            serve(client, service)
    else:
        with tempfile.TemporaryDirectory() as temporary:
            main(Path(temporary))
