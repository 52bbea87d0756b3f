"""Kubernetes' API server and controllers keep their objects on the nodes, also while the leader dies."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus

from tests.etcd_api.api_server import PROGRAMS, ApiServer
from tests.etcd_api.config_maps import ConfigMaps
from tests.etcd_api.nodes import Nodes
from tests.etcd_api.trial import Trial
from tests.support.waiting import until

NEEDS = PROGRAMS
_DEFAULT = "/api/v1/namespaces/default"
_THOUSAND = "/api/v1/namespaces/one/configmaps"
_DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
_LARGE = {"large": "x" * 1_000_000}
_LONGEST_GROUP = ".".join(["a" * 60] * 4 + ["io"])
"""With "things." before it, it has the 253 characters that the name of a definition may have."""
_LONGEST_NAMESPACE = "n" * 63
_LONGEST_NAME = "t" * 253


def run(trial: Trial) -> None:
    with trial.nodes() as nodes:
        api = ApiServer(nodes)
        server = api.start("api-server", "--etcd-compaction-interval=15s --event-ttl=24h")
        trial.shows("ready", lambda: api.text("/readyz"), "^ok$")
        _with_cache(trial, api, nodes)
        server.kill()
        api.start("api-server-without-cache", "--watch-cache=false --event-ttl=24h")
        trial.shows("ready again, without its cache", lambda: api.text("/readyz"), "^ok$")
        _without_cache(trial, api, nodes)


def _with_cache(trial: Trial, api: ApiServer, nodes: Nodes) -> None:
    with trial.test("1,000 ConfigMaps, one by one"):
        _create_and_watch(api, "one", 1_000, threads=1)
    with trial.test("1,000 ConfigMaps, 16 at a time"):
        _create_and_watch(api, "many", 1_000, threads=16)
    controllers = api.start_controllers("")
    with trial.test("paging"):
        _page(api)
    with trial.test("a deployment's pods"):
        labels = {"app": "web"}
        pod = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "none"}]}}
        spec = {"replicas": 20, "selector": {"matchLabels": labels}, "template": pod}
        api.create(_DEPLOYMENTS, "web", spec=spec)
        until(lambda: len(api.items(f"{_DEFAULT}/pods")) == 20)
    with trial.test("a custom resource with the longest name"):
        _create_custom_resource(api, "judge.test", "default")
    with trial.test("an event that is kept for a day"):  # its lease lasts a minute longer
        api.create(f"{_DEFAULT}/events", "kept", involvedObject={"namespace": "default"})
        api.call("GET", f"{_DEFAULT}/events/kept")
    with trial.test("objects of 1 MB"):
        for number in range(6):
            api.create(f"{_DEFAULT}/configmaps", f"large{number}", data=_LARGE)
    for number in (1, 2):
        with trial.test(f"creates and a watch while the leader dies ({number})"):
            _create_and_watch(api, f"kill{number}", 600, threads=4, kill_leader_of=nodes)
    with trial.test("garbage collection"):
        api.call("DELETE", f"{_DEPLOYMENTS}/web")
        until(lambda: not api.items(f"{_DEFAULT}/pods"))
    with trial.test("deleting a namespace"):
        api.call("DELETE", "/api/v1/namespaces/kill1")
        until(lambda: api.status("/api/v1/namespaces/kill1") == HTTPStatus.NOT_FOUND)
    old_list = "/api/v1/configmaps?resourceVersion=5&resourceVersionMatch=Exact&limit=1"
    trial.will_show("compaction", lambda: api.text(old_list), "too old")
    reads = " ".join(
        re.findall(r"(?m)^apiserver_watch_cache_consistent_read_total(.*)", api.text("/metrics"))
    )
    trial.shows("consistent lists come from the cache", lambda: reads, r'fallback="false"\S*success="true"')
    with trial.test("none fell back"):
        assert 'fallback="true"' not in reads, re.findall(r'fallback="true"\S* \d+', reads)
    with trial.test("the controllers kept their lease"):
        assert controllers.process.poll() is None, controllers.output()[-300:]
    controllers.kill()


def _without_cache(trial: Trial, api: ApiServer, nodes: Nodes) -> None:
    with trial.test("paging in the store"):
        _page(api)
    # The controllers have added one ConfigMap to each namespace.
    trial.shows(
        "the remaining count", lambda: api.text(f"{_THOUSAND}?limit=10"), r'"remainingItemCount":991\b'
    )
    with trial.test("a list of 6 MB"):
        assert [each["data"] for each in api.items(f"{_DEFAULT}/configmaps")].count(_LARGE) == 6
    with trial.test("a watch in the store while the leader dies"):
        _create_and_watch(api, "kill3", 600, threads=4, kill_leader_of=nodes)
    with trial.test("a custom resource with the longest group, namespace and name"):
        api.create("/api/v1/namespaces", _LONGEST_NAMESPACE)
        _create_custom_resource(api, _LONGEST_GROUP, _LONGEST_NAMESPACE)
    with trial.test("a role with a name of 500 characters"):
        api.create("/apis/rbac.authorization.k8s.io/v1/clusterroles", "r" * 500)


def _create_and_watch(
    api: ApiServer, namespace: str, count: int, *, threads: int, kill_leader_of: Nodes | None = None
) -> None:
    def create(number: int) -> None:
        if kill_leader_of and number == count // 3:  # the other threads go on
            kill_leader_of.crash(kill_leader_of.leader())
        maps.create(f"m{number}")

    with ConfigMaps(api, namespace) as maps, ThreadPoolExecutor(threads) as pool:
        list(pool.map(create, range(count)))
        maps.assert_all_stored()
        maps.assert_all_seen()


def _page(api: ApiServer) -> None:
    names = [each["metadata"]["name"] for each in api.items(_THOUSAND, labelSelector="judge", limit=70)]
    assert names == sorted(f"m{number}" for number in range(1_000))


def _create_custom_resource(api: ApiServer, group: str, namespace: str) -> None:
    schema = {"openAPIV3Schema": {"type": "object"}}
    spec = {
        "group": group,
        "scope": "Namespaced",
        "names": {"plural": "things", "kind": "Thing"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    api.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", f"things.{group}", spec=spec)
    things = f"/apis/{group}/v1/namespaces/{namespace}/things"
    until(lambda: api.status(things) == HTTPStatus.OK)
    api.create(things, _LONGEST_NAME, apiVersion=f"{group}/v1", kind="Thing")
    until(lambda: [each["metadata"]["name"] for each in api.items(things)] == [_LONGEST_NAME])
