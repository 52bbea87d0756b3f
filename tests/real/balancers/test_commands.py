"""Every command works behind one address, or says that it needs the nodes' own."""

import json
import shlex
import sys

import pytest

import raftstate
from cluster.balancer import KINDS, balancer, wait_until_hidden
from cluster.interface import around
from raftstate.cli.app import app
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from raftstate.testing import LocalCluster
from tests.cli.cluster.rights import ROWS, commands, fill
from tests.real.balancers.support import behind, need
from tests.support.waiting import until
from tests.ui.serving import serving

pytestmark = pytest.mark.processes
NEED_OWN_ADDRESSES = "lag", "defragment"
WITH_KEYS = (
    "keys init",
    "keys init --move",
    "keys add eve",
    "keys list",
    "keys rotate --to tests",
    "keys rewrite",
    "keys forget eve --wait",
)
OTHERS = "erase k/1 --wait", "status --all", "demo"


def checks_of(run, url):
    return {each["check"]: each for each in json.loads(run("doctor", "--json", "--url", url).out)["checks"]}


def nodes_of(store):
    try:
        return store.status()
    except raftstate.NoLeaderError:  # `status` waits only 2 s, which a busy machine may exceed
        return []


def add_admin(folder, address, name, **options):
    token = (folder / "nodes/n1/data/owner-token").read_text().strip()
    with raftstate.connect(address, token=token, timeout=60, **options) as owner:
        return owner.add_user(name, ["admin"])


def test_each_command_is_tried():
    tried = [*(row.arguments for row in ROWS), *WITH_KEYS, *OTHERS, "ui", "mcp"]
    for path in commands(app):
        assert any(tuple(line.split()[: len(path)]) == path for line in tried), path


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_every_command(tmp_path, run, monkeypatch, kind):
    def interrupt(_lease):
        raise KeyboardInterrupt

    monkeypatch.setattr(raftstate.client.Lease, "check", interrupt)  # otherwise keep-alive would never end
    monkeypatch.setattr(sys, "path", list(sys.path))  # `queue work` adds to it
    with behind(kind, tmp_path) as cluster:
        monkeypatch.chdir(tmp_path)
        url = cluster.balancer
        monkeypatch.setenv("RAFTSTATE_URL", url)
        monkeypatch.setenv("RAFTSTATE_TOKEN", add_admin(tmp_path, cluster.endpoints["n1"], "operator"))
        with raftstate.connect(url, timeout=60) as root:
            fill(root, url)
            memory = root.memory("ann").add("likes tea").id
        for line, code in [*((row.arguments, row.code) for row in ROWS), *((each, 0) for each in OTHERS)]:
            code = 0 if line == "may-stop" else code  # the rows are for a single voter
            words = shlex.split(line.replace("URL", url).replace("MEMORY", memory).replace(" n2", " n4"))
            done = run(*words, *(["--url", url] if line == "demo" else []))
            if words[0] in NEED_OWN_ADDRESSES:
                assert (done.code, "needs the nodes' own addresses" in done.err) == (1, True), (line, done)
            else:
                assert done.code == code, (line, done)
        monkeypatch.setenv(KEYS_VARIABLE, new_master_key("tests"))
        for line in WITH_KEYS:
            done = run(*line.split())
            assert done.code == 0, (line, done)


@pytest.mark.slow
async def test_the_mcp_server(tmp_path):
    fastmcp = pytest.importorskip("fastmcp")
    with behind("nginx", tmp_path) as cluster:
        server = {"command": sys.executable, "args": ["-m", "raftstate", "mcp", "--url", cluster.balancer]}
        async with fastmcp.Client({"mcpServers": {"store": server}}) as client:
            await client.call_tool("remember", {"text": "likes tea"})
            assert "likes tea" in str(await client.call_tool("recall", {"query": "tea"}))


@pytest.mark.parametrize(
    "kind",
    [pytest.param(kind, marks=pytest.mark.gate if kind == "nginx" else pytest.mark.slow) for kind in KINDS],
)
def test_doctor_and_the_web_ui_see_all_nodes_and_each_fault(tmp_path, run, kind):
    def members(url):
        checks = checks_of(run, url)
        return checks["members"]["found"] if checks.get("reads", {}).get("verdict") == "ok" else ""

    with behind(kind, tmp_path, tuned=False) as cluster:
        follower, other = sorted(set(cluster.names) - {cluster.wait_for_leader()})
        urls = cluster.balancer, cluster.endpoints[other]  # the second is like a forwarded port
        for url in urls:
            until(lambda url=url: members(url).endswith("3 answer; 1 may fail"))
        until(lambda: run("defragment", other, "--url", urls[1]).code == 0)  # a status gets only two seconds
        with serving(cluster.balancer) as ui:
            until(
                lambda: sorted(node["role"] for node in ui.home()["nodes"]) == ["follower"] * 2 + ["leader"]
            )
        cluster.cut(around(follower, cluster.names))
        until(lambda: members(cluster.balancer).endswith("2 answer; 0 more may fail"))
        cluster.kill(follower)
        for url in urls:
            until(lambda url=url: members(url).endswith("2 answer; 0 more may fail"))


@pytest.mark.gate
def test_tls_and_rights_hold_behind_haproxy(tmp_path, run, monkeypatch):
    need("haproxy")
    monkeypatch.chdir(tmp_path)
    for line in ("init", "issue node --host 127.0.0.1", "issue app", "issue root"):
        assert run("certs", *line.split()).code == 0
    cluster = LocalCluster(tmp_path / "nodes", port=0, tls=tmp_path / "certs/node")
    with balancer("haproxy", cluster) as url, cluster:
        wait_until_hidden(cluster, url)
        add_admin(tmp_path, cluster.endpoints[0], "root", tls="certs/root")
        with raftstate.connect(url, tls="certs/root", timeout=60) as root:
            root.put("k", b"v")
            root.add_user("app", [])
            until(lambda: [node.keys for node in nodes_of(root)] == [1] * 3)
        with raftstate.connect(url, tls="certs/app", timeout=60) as user:
            until(lambda: [(node.restricted, node.keys) for node in nodes_of(user)] == [(True, 0)] * 3)
