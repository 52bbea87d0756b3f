"""The Helm chart: what it renders, what a real API server says to that, and what its commands do."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography import x509

import raftstate
from tests.support.etcd_server import needs_etcd
from tests.system.chart.helm import (
    CHART,
    ApiServer,
    HelmError,
    api_server,
    eventually,
    helm,
    needs_api_server,
    needs_helm,
    path_of,
    pod_of,
    render,
)
from tests.system.chart.pods import BACKUP, NODES, UI, Pods

pytestmark = [needs_helm, pytest.mark.gate]

NODES_SET = "StatefulSet", "raftstate"
EVERYTHING = (
    "nodes=5,antiAffinity=preferred,storage.className=fast,priorityClassName=high,clusterId=0x1234,etcd.json=true",
    "backup.to=s3://bucket/path,backup.envSecret=bucket,backup.serviceAccount=backups",
    "restore.from=s3://bucket/old,restore.envSecret=bucket,restore.serviceAccount=backups",
    "ui.login=true,ui.httpsSecret=pages,ui.envSecret=keys,tls.nodeSecret=a,tls.clientSecret=b",
    "settings.quota_bytes=50000000000,settings.client_certificates=false,image.pullSecrets[0].name=registry",
)


def test_the_chart_passes_lint() -> None:
    assert "0 chart(s) failed" in helm("lint", "--strict", CHART)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("nodes=1", "nodes"),  # a single node that lost its volume has nobody to ask
        ("replicas=5", "replicas"),
        ("settings.cluster__members=x", "the chart sets this itself"),
        ("etcd.json=true,settings.etcd_json_offset=5", "etcd.json sets this"),  # the services name the port
        ("backup.to=/backup", "backup.to"),  # it would be lost with the pod
        ("backup.fullEvery=weekly", "backup.fullEvery"),  # each backup would fail
        ("restore.claim=backups", "give restore.from"),
        ("restore.from=/backup/raftstate", "restore.claim"),
        ("restore.from=s3://bucket/old,restore.claim=backups", "restore.claim"),
        ("ui.login=true", "give ui.httpsSecret"),
        ("tls.nodeSecret=own", "give both"),
        # Kubernetes would refuse these two only when half of the release is installed.
        ("podAnnotations.scrape=true", "podAnnotations.scrape"),
        ("nodeSelector.ssd=1", "nodeSelector.ssd"),
    ],
)
def test_unsafe_and_mistyped_values_are_refused(value: str, message: str) -> None:
    with pytest.raises(HelmError, match=message):
        render(value)


@pytest.mark.parametrize("release", ["shop-1.0", "42-shop", "a" * 36])
def test_a_name_that_services_or_pods_cannot_have_is_refused(release: str) -> None:
    with pytest.raises(HelmError, match="name for the release"):
        helm("template", release, CHART, "--set=tls.enabled=false")


def test_a_parent_chart_may_switch_this_one_and_replace_its_security_settings() -> None:
    values = "tls.enabled=false,ui.enabled=false,enabled=true,podSecurityContext.fsGroupChangePolicy=Always"
    text = helm("template", CHART, f"--set={values},updater.enabled=false")
    assert (text.count("fsGroupChangePolicy"), "Always" in text) == (1, True)  # strict YAML has no key twice


def test_a_backup_that_hangs_does_not_hold_up_all_later_ones() -> None:
    spec = render("tls.enabled=false,backup.claim=backups")["CronJob", BACKUP]["spec"]
    assert spec["jobTemplate"]["spec"]["activeDeadlineSeconds"] == 6 * 3_600


@pytest.mark.parametrize(
    ("value", "flags"),
    [("fullEvery=", []), ("fullEvery=7d", ["--full-every=7d"]), ("withUsers=false", ["--open"])],
)
def test_values_become_options_of_the_backup(value: str, flags: list[str]) -> None:
    job = render(f"tls.enabled=false,backup.claim=backups,backup.{value}")["CronJob", BACKUP]
    [container] = pod_of(job)["spec"]["containers"]
    assert container["args"] == ["backup", "/backup/raftstate", "--keep=336", *flags]


@pytest.mark.parametrize(
    ("value", "settings", "ports"),
    [
        ("nodes=3", {}, []),
        ("etcd=null", {}, []),  # as with --reuse-values
        ("etcd.api=true", {"RAFTSTATE_ETCD_API": "true"}, []),
        ("etcd.json=true", {"RAFTSTATE_ETCD_API": "true", "RAFTSTATE_ETCD_JSON_OFFSET": "400"}, [7401]),
    ],
)
def test_values_switch_on_etcds_api_and_its_gateway(
    value: str, settings: dict[str, str], ports: list[int]
) -> None:
    objects = render(f"tls.enabled=false,{value}")
    [node] = pod_of(objects[NODES_SET])["spec"]["containers"]
    assert {each["name"]: each["value"] for each in node["env"] if "ETCD" in each["name"]} == settings
    assert [each["containerPort"] for each in node["ports"] if each["name"] == "etcd-json"] == ports
    for service in ("raftstate", "raftstate-nodes"):
        offered = objects["Service", service]["spec"]["ports"]
        assert [each["port"] for each in offered if each["targetPort"] == "etcd-json"] == ports


def test_a_large_number_in_a_file_of_values_keeps_its_digits(tmp_path: Path) -> None:
    (tmp_path / "values.yaml").write_text("{tls: {enabled: false}, settings: {quota_bytes: 50000000000}}")
    assert 'RAFTSTATE_QUOTA_BYTES, value: "50000000000"' in helm(
        "template", CHART, "-f", tmp_path / "values.yaml"
    )


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    with api_server(tmp_path_factory.mktemp("kubernetes")) as running:
        yield running


def restricted_namespace(server: ApiServer, name: str) -> None:
    about = {"name": name, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
    assert server.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": about}) == ""


@needs_etcd
@needs_api_server
@pytest.mark.parametrize(
    "values",
    [("backup.claim=backups,restore.claim=old,restore.from=/backup/old",), EVERYTHING],
    ids=["usual", "everything"],
)
def test_an_api_server_takes_all_objects_and_their_pods_as_restricted(
    server: ApiServer, values: tuple[str, ...]
) -> None:
    namespace = f"takes-{len(values)}"
    restricted_namespace(server, namespace)
    priority = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "high"}}
    server.call("POST", "/apis/scheduling.k8s.io/v1/priorityclasses", {**priority, "value": 1})
    objects = render(*values, namespace=namespace)
    assert {name: why for name, each in objects.items() if (why := server.apply(each))} == {}

    for kind, name in (
        NODES_SET,
        ("Deployment", UI),
        ("Deployment", "raftstate-updater"),
        ("CronJob", BACKUP),
    ):
        spec = pod_of(objects[kind, name])["spec"]
        spec["volumes"].append({"name": "data", "persistentVolumeClaim": {"claimName": "data"}})
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": namespace}}
        as_root = {**spec, "securityContext": {**spec["securityContext"], "runAsUser": 0}}
        assert "violates PodSecurity" in server.apply({**pod, "spec": as_root})
        assert server.apply({**pod, "spec": spec}) == ""


@needs_etcd
@needs_api_server
def test_an_upgrade_keeps_pods_and_certificates_and_notes_that_the_cluster_exists(server: ApiServer) -> None:
    restricted_namespace(server, "upgrade")
    objects = render(namespace="upgrade")
    release = "raftstate", CHART, "-n", "upgrade"

    def installed() -> tuple[object, ...]:
        secrets = [server.get(each)["data"] for (kind, _), each in objects.items() if kind == "Secret"]
        return server.get(objects[NODES_SET])["spec"], *secrets

    def founded_after_upgrade(ready: int) -> str:
        status = {"status": {"replicas": 3, "readyReplicas": ready}}
        assert (
            server.call("PATCH", f"{path_of(objects[NODES_SET])}/status", status, "merge-patch+json")[0]
            == 200
        )
        server.helm("upgrade", *release)
        return server.get(objects["ConfigMap", "raftstate-founded"])["data"]["founded"]

    assert "no backups yet" in server.helm("install", *release)
    before = installed()
    assert [founded_after_upgrade(ready) for ready in (0, 3, 0)] == ["false", "true", "true"]
    assert installed() == before


@needs_etcd
@needs_api_server
def test_a_second_rendering_cannot_change_members_id_or_certificates(server: ApiServer) -> None:
    restricted_namespace(server, "again")
    assert not any(server.apply(each) for each in render(namespace="again").values())
    refused = [name for (_, name), each in render(namespace="again").items() if server.apply(each)]
    assert sorted(refused) == ["raftstate-client-tls", "raftstate-node-tls"]
    for value in ("nodes=5", "clusterId=0x1", "clusterDomain=other"):
        changed = render(value, "tls.enabled=false", namespace="again")
        assert "Forbidden: updates to statefulset spec" in server.apply(changed[NODES_SET])


def test_the_certificate_of_the_nodes_has_the_names_that_they_announce() -> None:
    objects = render()
    pem = base64.b64decode(objects["Secret", "raftstate-node-tls"]["data"]["tls.crt"])
    names = x509.load_pem_x509_certificate(pem).extensions.get_extension_for_class(
        x509.SubjectAlternativeName
    )
    settings = {
        each["name"]: each.get("value") for each in pod_of(objects[NODES_SET])["spec"]["containers"][0]["env"]
    }
    service = objects["Service", objects[NODES_SET]["spec"]["serviceName"]]
    hosts = [f"{pod}.{service['metadata']['name']}.team.svc.cluster.local" for pod in NODES]
    members = json.loads(settings["RAFTSTATE_CLUSTER__MEMBERS"])
    assert [member["peer_address"] for member in members] == [f"{host}:7101" for host in hosts]
    assert set(hosts) <= set(names.value.get_values_for_type(x509.DNSName))
    assert service["spec"]["publishNotReadyAddresses"]


def test_a_node_may_make_its_folder_on_a_new_volume() -> None:
    """`Pods` can't show this, because its nodes listen on loopback."""
    [container] = pod_of(render()[NODES_SET])["spec"]["containers"]
    assert {"name": "RAFTSTATE_BOOTSTRAP", "value": "true"} in container["env"]


def wait_without_place(pods: Pods, *names: str) -> None:
    """Wait until these pods have reported what they wait for, and see that they are alive but not ready."""
    eventually(lambda: all(".first_start" in pods.logs(name) for name in names), pods.logs)
    assert all(pods.passes(name, "startup") and pods.passes(name, "liveness") for name in names)
    assert not any(pods.passes(name, "readiness") for name in names)
    assert "all members were up" not in pods.logs(*names)


@pytest.mark.processes
def test_the_pods_found_a_cluster_and_one_that_lost_its_volume_founds_no_other(tmp_path: Path) -> None:
    first, *others = NODES
    with Pods(render("backup.claim=backups"), tmp_path) as pods:
        pods.start(*NODES)
        pods.wait("readiness", *NODES)
        client = pods.mount(BACKUP)
        with raftstate.connect(client["RAFTSTATE_URL"], tls=client["RAFTSTATE_TLS"], timeout=60) as store:
            store.put("greeting", b"hello")

        pods.kill(*NODES)
        pods.lose_volumes(first)
        pods.start(first)
        wait_without_place(pods, first)
        pods.start(*others)
        pods.wait("readiness", *NODES)
        assert "admitted to the cluster" in pods.logs(first)
        assert pods.run(first, "get", "greeting").strip() == "hello"
        assert "stored revision" in pods.run(BACKUP)


@pytest.mark.slow
@pytest.mark.processes
def test_a_founded_cluster_takes_back_one_empty_pod_and_does_not_begin_again(tmp_path: Path) -> None:
    first = NODES[0]
    with Pods(render("tls.enabled=false"), tmp_path) as pods:
        pods.start(*NODES)
        pods.wait("readiness", *NODES)
        pods.run(first, "put", "greeting", "hello")
        pods.objects = render("tls.enabled=false", "founded=true")
        pods.kill(*NODES)
        pods.lose_volumes(first)
        pods.start(*NODES)
        pods.wait("readiness", *NODES)
        assert pods.run(first, "get", "greeting").strip() == "hello"

        pods.kill(*NODES)
        pods.lose_volumes(*NODES)
        pods.start(*NODES)
        wait_without_place(pods, *NODES)


@pytest.mark.slow
@pytest.mark.processes
def test_the_pages_a_restore_into_the_cluster_and_the_first_user_work(tmp_path: Path) -> None:
    first = NODES[0]
    with Pods(render("backup.claim=backups"), tmp_path) as pods:
        pods.start(*NODES, UI)
        pods.wait("readiness", *NODES)
        pods.run(first, "put", "greeting", "hello")
        eventually(lambda: "/login?token=" in pods.logs(UI), pods.logs)
        access = pods.logs(UI).partition("/login?token=")[2].split()[0]
        eventually(lambda: "greeting" in pods.get(UI, 8080, "/keys", token=access)[1], pods.logs)

        pods.run(BACKUP)
        pods.run(first, "delete", "greeting")
        url = pods.objects["ConfigMap", "raftstate"]["data"]["url"]
        pods.run(BACKUP, "restore", "/backup/raftstate", f"--into={url}", "--prefix=")
        assert pods.run(first, "get", "greeting").strip() == "hello"

        token = pods.run(first, "user", "add", "alice", "--role", "admin", "--data", "/data/state")
        assert token.startswith("raftstate_")
        with pytest.raises(AssertionError, match="raftstate: "):
            pods.run(BACKUP)
