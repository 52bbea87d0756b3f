"""Batches and bulk writers that put a simulated cluster under load."""

from __future__ import annotations

from functools import partial

from chaos.sim.world.cluster import SimCluster
from raftstate.pb.v1 import pipeline_pb2
from raftstate.server.machine.types import Batch, LongApply
from raftstate.server.node.consensus.flow.limits import WINDOW_COMMANDS_MAX, InFlight
from raftstate.server.node.consensus.flow.request import Request
from raftstate.server.node.peers.messages import Executed

MS = 1_000_000


def puts(count):
    batch = pipeline_pb2.CommandBatch()
    for serial in range(1, count + 1):
        batch.commands.add(serial=serial).put.key = b"k"
    return batch


def renewal(lease=7):
    batch = pipeline_pb2.CommandBatch()
    batch.commands.add(serial=1).lease_renew.id = lease
    return batch


def submit(node, client, batch, timeout_s=5.0):
    outcomes = []
    item = Batch(batch.SerializeToString())
    node.driver.submit(item, len(batch.commands), int(timeout_s * 1e9), outcomes.append, client)
    return outcomes


def crowded(role):
    """Return a cluster that has 10 commands on their way at most, and its leader or a follower."""
    cluster = SimCluster(3, 19)
    leader = cluster.elect()
    cluster.run_for(0.2)
    for node in cluster.nodes.values():
        node.driver.requests.window_commands_max = 10
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    return cluster, leader if role == "leader" else follower


PUT = Batch(puts(1).SerializeToString())


class Bulk:
    """Keeps 48 batches of the advised size under way. Each holds one put, but claims more operations, and the
    leader takes `cost_us` for each of those.
    """

    item = PUT

    def __init__(self, cost_us, *, is_read=True, one_way_ms=0, at_follower=False, writers=48, settle_s=2):
        self.cluster = cluster = SimCluster(3, 19)
        cluster.distance_s = lambda _sender, _to: one_way_ms / 1e3
        self.leader = leader = cluster.elect()
        cluster.run_for(0.5)
        self.followers = [node for node in cluster.nodes.values() if node is not leader]
        self.node = self.followers[0] if at_follower else leader
        self.cost_us, self.done = cost_us, 0
        self.followers[1].driver.is_followed = lambda: is_read
        self._slow_down_applying()
        for _ in range(writers):
            self._send()
        cluster.run_for(settle_s)

    def _slow_down_applying(self):
        leader, apply, work = self.leader, self.leader.machine.apply, 0

        def on_thread(tables, entries, conf_states, **options):
            nonlocal work
            if options["keys_at_once_max"] is None:
                return apply(tables, entries, conf_states)
            proposed = leader.driver.proposals._proposed
            work = sum(request.work for entry in entries for request in proposed.get(entry.index, (0, []))[1])
            raise LongApply  # only a thread takes simulated time

        leader.machine.apply = on_thread
        leader.driver.world.applier._threads[0].run = lambda job, done: self.cluster.time.call_later(
            work * self.cost_us / 1e6, lambda: done(job())
        )

    def _send(self):
        size = self.node.driver.feedback.batch_operations or 100
        self.node.driver.submit(self.item, 1, 60_000 * MS, partial(self._answered, size), "bulk", size - 1)

    def _answered(self, size, outcome):
        assert isinstance(outcome, Executed)
        self.done += size
        self._send()

    def busy_share(self):
        """Return the share of the next second that the leader spends on applying."""
        before = self.done
        self.cluster.run_for(1)
        return (self.done - before) * self.cost_us / 1e6

    def small_write_ms(self):
        began_ns, outcomes = self.cluster.time.now_ns, submit(self.node, "other", puts(1))
        self.cluster.run_until(lambda: outcomes)
        return (self.cluster.time.now_ns - began_ns) / MS


def request(work, client=None, *, only_renews=False, arrived_ns=0):
    """Return an open request that has no item."""
    made = Request(None, 1, 10, 60_000 * MS, 0, print, False, client=client, txn_operations=work - 1)
    made.arrived_ns = arrived_ns
    made.classify(only_renews=only_renews)
    return made


def in_log(*sent):
    """Return what a leader has in flight with these requests."""
    size_bytes = sum(each.size_bytes for each in sent)
    return InFlight(list(sent), size_bytes, leads=True, has_leases=False, commands_max=WINDOW_COMMANDS_MAX)
