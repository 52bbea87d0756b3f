"""Every program behind a real balancer goes on while a node is bad. `pytest -s` shows the longest pauses."""

import asyncio
import itertools
import time
from collections import defaultdict
from contextlib import AsyncExitStack, suppress

import pytest

import raftstate
from cluster.balancer import KINDS
from cluster.interface import around
from tests.real.balancers.support import behind
from tests.support.waiting import until_async

pytestmark = pytest.mark.processes
OUTAGE = raftstate.NoLeaderError, raftstate.DeadlineError, raftstate.IndefiniteError
ACTIVITIES = "read", "bounded_read", "write", "watch", "mirror", "lock"


class Programs:
    """Clients with default settings. Each has one activity, so that no other one finds a good node for it."""

    def __init__(self):
        self.tasks, self.acknowledged, self.numbers = [], {}, itertools.count()
        self.registered = []
        self.begun_at = {}
        """For each client, when its last successful step began."""
        self.ended_at, self.pauses_s = {}, defaultdict(float)
        self.watched, self.first_revision = defaultdict(list), 0

    async def start(self, stack, address, activity, ttl_s):
        store = await stack.enter_async_context(raftstate.connect_async(address))

        async def enter(make):
            while True:
                with suppress(*OUTAGE):
                    return await stack.enter_async_context(make())

        if activity == "register":
            keys = []

            def register():  # an attempt that ran out of time may have left its key
                keys.append(f"services/{self.first_revision}/{next(self.numbers)}")
                return store.register(keys[-1], b"", ttl=ttl_s)

            await enter(register)
            self.registered.append(keys[-1])
            return
        subject = store
        if activity == "watch":
            subject = await enter(lambda: store.watch(prefix="data/", start_revision=self.first_revision))
        elif activity == "mirror":
            subject = await enter(lambda: store.mirror(prefix="data/"))
        client = activity, len(self.tasks)
        self.begun_at[client], self.ended_at[client] = 0, time.monotonic()
        self.tasks.append(asyncio.create_task(self.repeat(client, subject)))

    async def repeat(self, client, subject):
        activity = client[0]
        while True:
            begun_at = time.monotonic()
            with suppress(*OUTAGE):
                self.begun_at[client] = await getattr(self, activity)(subject) or begun_at
                pause_s = time.monotonic() - self.ended_at[client]
                self.ended_at[client] += pause_s
                self.pauses_s[activity] = max(self.pauses_s[activity], pause_s)
            await asyncio.sleep(0 if activity == "watch" else 0.25)

    async def read(self, store):
        key = next(reversed(self.acknowledged), None)
        assert (await store.get(key or "none") is None) == (key is None)

    async def bounded_read(self, store):
        await store.get("none", consistency="bounded", max_lag_ms=1_000)

    async def write(self, store):
        key = b"data/%d/%d" % (self.first_revision, next(self.numbers))
        self.acknowledged[key] = (await store.put(key, b"%f" % time.monotonic())).revision

    async def watch(self, watch):
        event = await watch.next()
        self.watched[watch].append(event.revision)
        return float(event.value)

    async def mirror(self, mirror):
        revision = max(self.acknowledged.values(), default=0)
        await mirror.sync()
        assert mirror.revision >= revision

    async def lock(self, store):
        with suppress(raftstate.LockLostError):
            async with store.lock(f"lock/{self.first_revision}/{next(self.numbers)}") as lock:
                assert lock.token
            return
        raise raftstate.DeadlineError("the lock was lost, so this step doesn't count")

    async def go_on(self, since):
        """Wait until each client has finished a step that began after this time."""

        def late():
            for task in self.tasks:
                if task.done():
                    task.result()
            return [client for client, begun_at in self.begun_at.items() if begun_at < since]

        await until_async(lambda: not late(), lambda: str(late()))

    async def stop(self):
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)


async def play(cluster, faults, **options):
    """Each fault gets new clients, because the old ones have all left a node."""
    for fault in faults:
        await play_one(cluster, fault, **options)


async def play_one(cluster, fault, *, each, lasts_s, ttl_s):
    programs = Programs()
    ways = {
        "kill": (cluster.kill, cluster.restart),
        "pause": (cluster.pause, cluster.resume),
        "cut": (lambda name: cluster.cut(around(name, cluster.names)), lambda _: cluster.heal()),
    }
    async with AsyncExitStack() as stack:
        url = ",".join(cluster.endpoints.values())
        direct = await stack.enter_async_context(raftstate.connect_async(url, timeout=60))

        async def all_serve():
            with suppress(raftstate.NoLeaderError):  # `status` waits only 2 s
                return all(node.leader_id for node in await direct.status())

        await until_async(all_serve)
        await direct.delete("services/", prefix=True)
        await direct.delete("data/", prefix=True)
        programs.first_revision = (await direct.put("begun", b"")).revision
        for activity in (*ACTIVITIES, "register"):
            await asyncio.gather(
                *(programs.start(stack, cluster.balancer, activity, ttl_s) for _ in range(each))
            )
        stack.push_async_callback(programs.stop)
        registered = [await direct.get(key) for key in programs.registered]
        await programs.go_on(time.monotonic())
        way, role = fault.split()
        leader = await asyncio.to_thread(cluster.wait_for_leader)
        name = leader if role == "leader" else min(set(cluster.names) - {leader})
        programs.pauses_s.clear()
        await asyncio.to_thread(ways[way][0], name)
        await programs.go_on(time.monotonic() + lasts_s)
        pauses = ", ".join(f"{kind} {programs.pauses_s[kind]:.1f} s" for kind in ACTIVITIES)
        print(f"\n{fault}: {pauses}", end="")
        await asyncio.to_thread(ways[way][1], name)
        await programs.stop()
        assert None not in registered
        assert [await direct.get(key) for key in programs.registered] == registered
        stored = [pair async for pair in direct.scan(prefix="data/")]
    assert {pair.version for pair in stored} == {1}
    assert programs.acknowledged.items() <= {(pair.key, pair.mod_revision) for pair in stored}
    revisions = sorted(pair.mod_revision for pair in stored)
    for watched in programs.watched.values():
        assert watched == revisions[: len(watched)]


@pytest.mark.gate
async def test_programs_leave_a_node_behind_a_balancer_of_calls(tmp_path):
    with behind("nginx", tmp_path, tuned=False) as cluster:
        await play(cluster, ["cut follower", "kill leader"], each=3, lasts_s=1.5, ttl_s=600)


@pytest.mark.gate
async def test_programs_leave_a_node_behind_a_balancer_of_connections(tmp_path):
    with behind("haproxy", tmp_path, tuned=False) as cluster:
        await play(cluster, ["cut follower"], each=3, lasts_s=1.5, ttl_s=600)


@pytest.mark.slow
@pytest.mark.parametrize("tuned", [True, False], ids=["manual", "defaults"])
@pytest.mark.parametrize("kind", KINDS)
async def test_programs_go_on_through_each_fault(tmp_path, kind, tuned):
    faults = "cut follower", "kill leader", "cut leader"
    with behind(kind, tmp_path, tuned=tuned) as cluster:
        await play(cluster, faults, each=6, lasts_s=3, ttl_s=600)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_programs_leave_a_node_that_hangs(tmp_path, kind):
    with behind(kind, tmp_path) as cluster:
        await play(cluster, ["pause follower"], each=3, lasts_s=1, ttl_s=600)


@pytest.mark.prove
@pytest.mark.parametrize("tuned", [True, False], ids=["manual", "defaults"])
@pytest.mark.parametrize("kind", KINDS)
async def test_registrations_outlive_faults_that_are_longer_than_their_ttl(tmp_path, kind, tuned):
    with behind(kind, tmp_path, tuned=tuned) as cluster:
        await play(cluster, ["cut follower", "kill leader", "cut leader"], each=6, lasts_s=35, ttl_s=30)
