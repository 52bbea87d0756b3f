"""`status`, `doctor` and Home say the same about a cluster in trouble."""

import html
import json
import re
import subprocess
import sys
from types import SimpleNamespace

import pytest

import raftstate
from raftstate.supervisor import SERVE_COMMAND, LocalCluster
from tests.support.waiting import until
from tests.ui.serving import TIMEOUT_S, serving

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def told(cluster, *words):
    command = [sys.executable, "-m", "raftstate", *words, "--url", cluster.url, "--timeout", "3", "--json"]
    return json.loads(subprocess.run(command, capture_output=True, timeout=TIMEOUT_S).stdout)


def assert_all_say(cluster, server, heading, pattern):
    def on_home():
        page = html.unescape(server.ask("/").text)
        found = re.search(rf'<h1>{heading}</h1>\s*<p><span id="service">({pattern})</span>', page)
        return found and found[1]

    def all_agree():
        sentence, status = on_home(), told(cluster, "status")
        [service] = [each for each in told(cluster, "doctor")["checks"] if each["check"] == "service"]
        assert (service["verdict"] == "ok") == service["found"].startswith("The cluster serves")
        assert (status["serves"] is True) == status["summary"].startswith("The cluster serves")
        return sentence == status["summary"] == service["found"]

    until(on_home, lambda: server.ask("/").text)
    until(all_agree)


def test_with_one_node_down_and_with_two(tmp_path):
    with LocalCluster(tmp_path, port=0) as cluster, serving(cluster.url, "--timeout", 3) as server:
        leader = cluster.wait_for_leader()
        dead = next(node.name for node in cluster.nodes if node.name != leader)
        cluster.kill(dead)
        serves = f"The cluster serves: n. leads, with 2 of 3 voters; no answer from {dead}."
        assert_all_say(cluster, server, "The cluster serves, but needs a look", serves)
        members = told(cluster, "member", "list")["members"]
        assert [each["name"] for each in members if each["heard"] is False] == [dead]
        cluster.kill(leader)
        no_majority = "The cluster does not serve from here: no leader and no majority, only 1 of 3 .*?"
        assert_all_say(cluster, server, "The cluster does not serve from here", no_majority)


def test_with_a_full_disk(tmp_path):
    floors = [f"RAFTSTATE_DISK_{kind}_FLOOR_BYTES={1 << 60}" for kind in ("SOFT", "HARD")]
    with (
        LocalCluster(tmp_path, nodes=1, port=0, command=["env", *floors, *SERVE_COMMAND]) as cluster,
        serving(cluster.url, "--timeout", 3) as server,
        raftstate.connect(cluster.url, timeout=TIMEOUT_S) as store,
    ):
        full = "The cluster refuses writes: its leader n1 has no space left."
        assert_all_say(cluster, server, "The cluster refuses writes", full)
        assert store.status()[0].alarm_kinds == ("no_space",)


@raftstate.job(retries=1, wait=0)
def twice(job: raftstate.JobContext) -> float:
    return job.with_options(retries=1, wait=0).step("divide", divmod, 1, 0)[0]


def test_a_jobs_page_names_the_try_of_each_attempt(tmp_path):
    url = f"sqlite:///{tmp_path}/state.db"
    with raftstate.connect(url, timeout=TIMEOUT_S) as store:
        store.queue(twice).add(id="j")
        store.work(twice, until_empty=True)
    with serving(url) as server:
        page = server.ask("/job", queue="twice", id="j").text
    assert re.findall(r"try (\d), attempt (\d)", page) == [("2", "2"), ("2", "1"), ("1", "2"), ("1", "1")]


@pytest.mark.parametrize("form", ["embedded:{}", "sqlite:///{}"])
def test_a_store_that_does_not_exist_does_not_serve(tmp_path, form):
    status = told(SimpleNamespace(url=form.format(tmp_path / "missing")), "status")
    assert (status["serves"], status["summary"]) == (False, "The store does not exist yet.")
