"""More alerts on real nodes: those about leaders, restarts, lag, damage, clients and certificates."""

from __future__ import annotations

import shlex
import shutil
import ssl
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import grpc
import pytest

from raftstate import connect
from raftstate.pb.v1 import kv_pb2, kv_pb2_grpc
from raftstate.server.machine.machine import Machine
from raftstate.server.storage.state.generation import current_generation
from raftstate.supervisor import SERVE_COMMAND, LocalCluster
from tests.models.queue.concerns import add_held, add_warned, new_invoice
from tests.server.metrics.alerting import MARKS, MB, Alerts, before_each, evaluate, node, page_of
from tests.server.storage import log_regions, state_regions
from tests.support.commands import Run
from tests.support.waiting import until
from tests.system.processes.tuning import scrub_fast

pytestmark = [*MARKS, pytest.mark.processes]


def serving_after(program: str) -> tuple[str, ...]:
    """Return the command of a node that first runs some Python."""
    return sys.executable, "-c", f"{program}\nfrom raftstate.cli import main\nmain()", "serve"


def alerts_of(cluster: LocalCluster, tls: ssl.SSLContext | None = None) -> Alerts:
    """Return the alerts of the nodes that run now. A restart changes the port of the metrics."""
    pages = {}
    for each in cluster.nodes:
        if each.pid is not None:
            with connect(each.endpoint, timeout=60) as store:
                [address] = (it.metrics_address for it in store.status() if it.name == each.name)
            pages[each.name] = partial(page_of, address, tls)
    return Alerts(pages)


def restart(cluster: LocalCluster, name: str, command=SERVE_COMMAND) -> None:
    cluster.kill(name)
    cluster.restart(name, command=command, timeout_s=60)


def followers(cluster: LocalCluster) -> list[str]:
    leader = cluster.wait_for_leader()
    return [each.name for each in cluster.nodes if each.name != leader]


def stub_of(stack: ExitStack, endpoint: str) -> kv_pb2_grpc.KVStub:
    """Return a client that has a connection of its own, and tries no other node."""
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.max_send_message_length", -1)]
    return kv_pb2_grpc.KVStub(stack.enter_context(grpc.insecure_channel(endpoint, options)))


def try_call(call, request, timeout_s: float = 1.0) -> None:
    with suppress(grpc.RpcError):
        call(request, timeout=timeout_s)


def test_two_clusters_in_one_job(tmp_path: Path) -> None:
    with node(tmp_path / "a") as (first, alerts), node(tmp_path / "b") as (second, _):
        addresses = [store.status()[0].metrics_address for store in (first, second)]
        both = Alerts({address: partial(page_of, address) for address in addresses})
        assert (both.firing("SeveralLeaders"), alerts.firing("SeveralLeaders")) == ({"SeveralLeaders"}, set())


def test_leader_changes_and_an_unfinished_upgrade(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, nodes=3, port=0) as cluster, connect(cluster.url, timeout=60) as store:
        store.put("first", b"")
        alerts_of(cluster).expect("ManyLeaderChanges", fire=True, during=store.transfer_leader)
        alerts_of(cluster).expect("ManyLeaderChanges", "VersionsDiffer", fire=False)
        restart(cluster, "n1", serving_after("from raftstate.server.app import node; node.VERSION = '0.8.0'"))
        alerts_of(cluster).expect("VersionsDiffer", fire=True)
        restart(cluster, "n1")
        alerts_of(cluster).expect("VersionsDiffer", fire=False)


def test_restarts(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, nodes=1, port=0) as cluster:
        scrapes = [alerts_of(cluster).scrape().values]
        for _ in range(4):
            restart(cluster, "n1")
            scrapes.append(alerts_of(cluster).scrape().values)
    [name] = (each for each in scrapes[0] if each.startswith("process_start_time_seconds"))
    starts = [each[name] for each in scrapes]
    assert evaluate(("Restarts",), {name: starts[:-1]}) == set()
    assert evaluate(("Restarts",), {name: starts}) == {"Restarts"}
    assert evaluate(("Restarts",), {name: starts + starts[-1:] * 60}) == set()


def test_requests_at_a_node_without_a_leader(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, nodes=3, port=0) as cluster, ExitStack() as stack:
        lost = cluster.wait_for_leader(), followers(cluster)[0]
        stub = stub_of(stack, cluster.node(followers(cluster)[1]).endpoint)
        alerts = alerts_of(cluster)
        pending = []

        def call() -> None:
            try_call(stub.Get, kv_pb2.GetRequest(key=b"k"))
            pending.append(stub.Put.future(kv_pb2.PutRequest(key=b"k"), timeout=5))
            time.sleep(0.05)

        for name in lost:
            cluster.kill(name)
        alerts.expect("RequestsHeld", "ReadsNotConfirmed", fire=True, during=call)
        cluster.restart(lost[0])
        alerts.expect("RequestsHeld", "ReadsNotConfirmed", fire=False, during=call)


SLOW_DISK = """
import os, time
from raftstate.server.node.files import checkpoints
from raftstate.server.storage.state.checkpoint import Checkpoint

def sync(self, real=Checkpoint.sync):
    while os.path.exists({file!r}):
        time.sleep(0.01)
    real(self)

Checkpoint.sync, checkpoints.WAIT_BYTES = sync, 1 << 20
"""


def test_a_follower_whose_disk_holds_up_applying(tmp_path: Path) -> None:
    slow = tmp_path / "slow"
    cluster = LocalCluster(tmp_path / "nodes", nodes=3, port=0)
    with cluster, connect(cluster.url, timeout=60) as store:
        restart(cluster, followers(cluster)[0], serving_after(SLOW_DISK.format(file=str(slow))))
        alerts, put = alerts_of(cluster), partial(store.put, "k", b"")
        alerts.expect("HighLag", "ApplyBehind", fire=False, during=put)
        slow.touch()
        store.put("large", bytes(2 * MB))
        alerts.expect("HighLag", fire=True, during=put)
        assert alerts.firing("ApplyBehind") == set()
        for _ in range(5_100):
            put()
        alerts.expect("ApplyBehind", fire=True)
        slow.unlink()
        alerts.expect("HighLag", "ApplyBehind", fire=False, during=put)


def test_slow_applying(tmp_path: Path) -> None:
    with node(tmp_path) as (store, alerts):
        put = partial(store.put, "k", b"")
        with before_each(Machine, "apply", partial(time.sleep, 0.6)):
            alerts.expect("SlowApply", fire=True, during=put)
        alerts.expect("SlowApply", fire=False, during=put)


@pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed")
def test_commits_that_the_kernel_holds_up(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, nodes=1, port=0) as cluster, connect(cluster.url, timeout=60) as store:
        file = cluster.node("n1").data / "data" / "state-1" / "data.mdb"
        delay = "--inject=pwrite64:delay_enter=200ms"
        # With -D, the node keeps the process, so that it gets the signal that ends it.
        strace = "strace", "-D", "-f", "-o/dev/null", "--trace=pwrite64", delay, f"-P{file}"
        put = partial(store.put, "k", bytes(MB))
        restart(cluster, "n1", (*strace, *SERVE_COMMAND))
        alerts_of(cluster).expect("SlowBackendCommits", fire=True, during=put)
        restart(cluster, "n1")
        alerts_of(cluster).expect("SlowBackendCommits", fire=False, during=put)


@pytest.mark.parametrize("names", [("NodeShowsNothing", "NodeMayNotLead"), ("LogDamaged",)], ids=" ".join)
def test_damage_that_only_the_others_can_repair(tmp_path: Path, names: tuple[str, ...]) -> None:
    cluster = LocalCluster(tmp_path, nodes=3, port=0)
    scrub_fast(cluster)
    with cluster, connect(cluster.url, timeout=60) as store:
        store.put_many((f"k{number}", b"v") for number in range(300))
        until(lambda: all(each.durable_applied_index == each.commit_index for each in store.status()))
        victim, *others = [cluster.wait_for_leader(), *followers(cluster)]
        for name in others:
            cluster.kill(name)
        with ExitStack() as stack:  # only the leader's log gets this
            try_call(stub_of(stack, cluster.node(victim).endpoint).Put, kv_pb2.PutRequest(key=b"k"))
        cluster.kill(victim)
        data = cluster.node(victim).data / "data"
        if names == ("LogDamaged",):
            file = data / "log" / "data.mdb"
            log_regions.flip(file, log_regions.regions(file)["record"][-1])
        else:
            rows = state_regions.state_regions(data)["row"]
            state_regions.flip(current_generation(data).data_file, [rows[len(rows) // 3]])
        cluster.restart(victim)
        alerts = alerts_of(cluster)
        alerts.expect(*names, fire=True)
        for name in others:
            cluster.restart(name)
        alerts.expect(*names, fire=False)


@pytest.mark.skipif(shutil.which("prlimit") is None, reason="prlimit is not installed")
def test_many_clients_warn_before_one_is_refused(tmp_path: Path) -> None:
    def connect_clients(count: float) -> None:
        for _ in range(int(count)):
            stub_of(stack, cluster.endpoints[0]).Get(kv_pb2.GetRequest(key=b"k"), timeout=60)

    cluster = LocalCluster(tmp_path, nodes=1, port=0, command=("prlimit", "--nofile=256", *SERVE_COMMAND))
    with cluster, ExitStack() as stack:
        alerts = alerts_of(cluster)
        count = 0.85 * alerts.value("raftstate_server_clients_max")
        assert alerts.firing("ManyClients") == set()
        connect_clients(count)
        alerts.expect("ManyClients", fire=True)
        restart(cluster, "n1", ("prlimit", "--nofile=1024", *SERVE_COMMAND))
        connect_clients(count)
        alerts_of(cluster).expect("ManyClients", fire=False)


def test_many_large_calls_at_once(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, nodes=1, port=0)
    settings = cluster.node("n1").data / "node.toml"
    settings.write_text(f"client_memory_bytes = {128 * MB}\n{settings.read_text()}")
    with cluster, ExitStack() as stack:
        stubs = [stub_of(stack, cluster.endpoints[0]) for _ in range(24)]
        request = kv_pb2.PutRequest(key=b"k", value=bytes(8_000_000))

        def put(at_once: int) -> None:
            with ThreadPoolExecutor(at_once) as pool:
                list(pool.map(lambda stub: try_call(stub.Put, request, 5), stubs[:at_once]))

        alerts = alerts_of(cluster)
        alerts.expect("ShortOfMemory", fire=True, during=partial(put, len(stubs)))
        alerts.expect("ShortOfMemory", fire=False, during=partial(put, 1))


def test_a_certificate_that_ends_soon(tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    certs = tmp_path / "certs"
    issue = partial(run, "certs", "issue", "n1", "--host", "127.0.0.1", "--dir", certs)
    assert (run("certs", "init", "--dir", certs).code, issue("--days", 13).code) == (0, 0)
    monkeypatch.setenv("RAFTSTATE_TLS", str(certs / "n1"))
    with LocalCluster(tmp_path / "nodes", nodes=1, port=0, tls=certs / "n1") as cluster:
        tls = ssl.create_default_context(cafile=certs / "n1" / "ca.crt")
        tls.load_cert_chain(certs / "n1" / "tls.crt", certs / "n1" / "tls.key")
        alerts = alerts_of(cluster, tls)
        alerts.expect("CertificateExpires", fire=True)
        assert issue().code == 0
        alerts.expect("CertificateExpires", fire=False)


def test_held_jobs_and_work_that_was_not_undone(tmp_path: Path, run: Run) -> None:
    url = f"sqlite:///{tmp_path}/store.db"
    alerts = Alerts({"queues": lambda: run("queue", "metrics", "--url", url).out.decode()})
    with connect(url, timeout=60) as store:
        add_held(store, "held")
        assert alerts.firing("JobsHeld") == {"JobsHeld"}
        command = run("queue", "held", "invoices", "--url", url).out.decode().splitlines()[3]
        assert run(*shlex.split(command)[3:]).code == 0
        store.work(new_invoice, until_empty=True)
        assert alerts.firing("JobsHeld") == set()

        add_warned(store, "earlier")
        before = alerts.scrape().values
        add_warned(store, "now")
        after = alerts.scrape().values
    for hours, firing in ((2, {"WorkNotUndone"}), (25, set())):  # nothing shows that a person has undone it
        series = {name: [before.get(name, 0), *[value] * hours] for name, value in after.items()}
        assert evaluate(("WorkNotUndone",), series, step_s=3_600) == firing
