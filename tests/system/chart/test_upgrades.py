"""Upgrades, rollbacks and reinstalls under Kubernetes' real controllers. The tests play the kubelet."""

from __future__ import annotations

import json
import secrets
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from chaos.live.released import RELEASE
from tests.support.etcd_server import needs_etcd
from tests.system.chart.helm import (
    CHART,
    ROOT,
    ApiServer,
    HelmError,
    api_server,
    eventually,
    needs_api_server,
    needs_controllers,
    needs_helm,
    pod_of,
)
from tests.system.chart.pods import NODES

pytestmark = [needs_helm, needs_etcd, needs_api_server, needs_controllers, pytest.mark.gate]

PLAIN = "--set=tls.enabled=false"  # making keys takes seconds
CHANGE = "--set=settings.log_level=debug"


class Release:
    """The release "raftstate" in a namespace of its own."""

    def __init__(self, server: ApiServer) -> None:
        self.server, self._namespace = server, f"test-{secrets.token_hex(4)}"
        self._now_s = 0

    def helm(self, verb: str, *arguments: object) -> None:
        create = ["--create-namespace"] if verb == "install" else []
        self.server.helm(verb, "raftstate", *arguments, "-n", self._namespace, *create)

    def path(self, name: str) -> str:
        group = "apis/apps" if name.startswith(("statefulsets", "deployments")) else "api"
        return f"/{group}/v1/namespaces/{self._namespace}/{name}"

    def get(self, name: str) -> Any:
        status, text = self.server.call("GET", self.path(name))
        assert status == 200, text
        return json.loads(text)

    def pods(self) -> list[Any]:
        eventually(lambda: len(self.get("pods")["items"]) == 3, lambda: "a pod is missing")
        return self.get("pods")["items"]

    def ids(self) -> list[str]:
        return [pod["metadata"]["uid"] for pod in self.pods()]

    def changed(self) -> list[bool]:
        return ["RAFTSTATE_LOG_LEVEL" in str(pod["spec"]) for pod in self.pods()]

    def set_ready(self, *numbers: int) -> None:
        """Report these pods as ready, and the others as unready."""
        self.pods()
        for number, name in enumerate(NODES):
            ready = {"type": "Ready", "status": str(number in numbers)}
            status = {"status": {"phase": "Running", "conditions": [ready]}}
            assert (
                self.server.call("PATCH", self.path(f"pods/{name}/status"), status, "merge-patch+json")[0]
                == 200
            )
        eventually(
            lambda: self.get("statefulsets/raftstate")["status"].get("readyReplicas", 0) == len(numbers),
            lambda: "the StatefulSet doesn't count the pods",
        )

    def founded(self) -> str:
        """Return the value that a new pod would get."""
        [container] = pod_of(self.get("statefulsets/raftstate"))["spec"]["containers"]
        [join] = [each for each in container["env"] if each["name"] == "RAFTSTATE_JOIN"]
        source = join["valueFrom"]["configMapKeyRef"]
        return self.get(f"configmaps/{source['name']}")["data"][source["key"]]

    def certificates(self) -> list[Any]:
        return [self.get(f"secrets/raftstate-{kind}-tls")["data"] for kind in ("node", "client")]

    def start_updater(self) -> None:
        """Load the installed updater, with the rights of its account."""
        spec = pod_of(self.get("deployments/raftstate-updater"))["spec"]
        [container] = spec["containers"]
        self._module: dict[str, Any] = {"__name__": "updater"}
        exec(container["command"][-1], self._module)
        user = f"system:serviceaccount:{self._namespace}:{spec['serviceAccountName']}"
        self._updater = self._module["Updater"](partial(self.server.call, user=user), *container["args"][:3])

    def expect(self, doing: str, after_s: int = 0) -> None:
        """Move the updater's clock, and run it until it says this. It must restart nothing on the way."""
        self._now_s += after_s
        said = []

        def says_it() -> bool:
            try:
                said.append(self._updater.step(self._now_s))
            except self._module["ApiError"] as error:  # the budget and new rights take a moment
                said.append(str(error))
            assert said[-1] == doing or not said[-1].startswith("restarting")
            return said[-1] == doing

        eventually(says_it, lambda: said[-1])

    def expect_restart(self, number: int) -> None:
        self.set_ready(0, 1, 2)
        self.expect("waiting for all pods to stay ready")
        self.expect(f"restarting raftstate-{number}", after_s=10)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    with api_server(tmp_path_factory.mktemp("kubernetes")) as running, running.controllers():
        yield running


@pytest.fixture
def release(server: ApiServer) -> Release:
    return Release(server)


def test_no_ready_pod_restarts_while_another_is_down(release: Release) -> None:
    release.helm("install", CHART, PLAIN)
    release.set_ready(1, 2)
    before = release.ids()
    release.helm("upgrade", CHART, PLAIN, CHANGE)
    release.start_updater()
    release.expect("waiting for raftstate-0 to be ready")
    release.expect("waiting for raftstate-0 to be ready", after_s=1)
    assert release.ids() == before

    release.expect_restart(2)
    release.set_ready(1, 2)  # it fails again, in the middle of the upgrade
    release.expect("waiting for raftstate-0 to be ready")
    release.expect("restarting raftstate-0, which is not ready", after_s=30)
    for _ in range(2):
        release.expect("waiting for raftstate-0 to be ready", after_s=3_600)
    assert release.changed() == [True, False, True]

    release.expect_restart(1)
    release.set_ready(0, 1, 2)
    release.expect("")
    assert release.changed() == [True, True, True]


@pytest.mark.slow
def test_a_rollback_repairs_the_one_pod_that_an_upgrade_has_broken(release: Release) -> None:
    release.helm("install", CHART, PLAIN)
    before = release.ids()
    release.helm("upgrade", CHART, PLAIN, CHANGE)
    release.start_updater()
    release.expect_restart(2)
    assert release.changed() == [False, False, True]
    release.helm("rollback")
    release.expect("the StatefulSet belongs to another revision of the release")
    release.start_updater()
    release.expect("waiting for raftstate-2 to be ready")
    release.expect("restarting raftstate-2, which is not ready", after_s=30)
    assert (release.changed(), release.ids()[:2]) == ([False, False, False], before[:2])


@pytest.mark.slow
def test_an_upgrade_repairs_an_install_that_never_ran(release: Release) -> None:
    release.helm("install", CHART, PLAIN)
    release.set_ready()
    release.helm("upgrade", CHART, PLAIN, CHANGE)
    release.start_updater()
    release.expect("waiting for raftstate-0, raftstate-1, raftstate-2 to be ready")
    for name in reversed(NODES):
        release.expect(f"restarting {name}, which is not ready", after_s=30)
    assert (release.changed(), release.founded()) == ([True, True, True], "false")


@pytest.mark.slow
def test_without_the_updater_kubernetes_restarts_the_pods(release: Release) -> None:
    release.helm("install", CHART, PLAIN)
    release.helm("upgrade", CHART, PLAIN, "--set=updater.enabled=false")
    strategy = release.get("statefulsets/raftstate")["spec"]["updateStrategy"]
    assert strategy == {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}


def test_an_install_alone_notes_that_the_cluster_exists(release: Release) -> None:
    release.helm("install", CHART, PLAIN)
    release.set_ready()
    release.start_updater()
    release.expect("waiting for raftstate-0, raftstate-1, raftstate-2 to be ready")
    assert release.founded() == "false"
    release.set_ready(1, 2)
    release.expect("waiting for raftstate-0 to be ready")
    assert release.founded() == "true"
    release.set_ready()
    release.helm("upgrade", CHART, PLAIN)
    assert release.founded() == "true"


def test_founded_lasts_as_long_as_a_volume(release: Release) -> None:
    release.helm("install", CHART, PLAIN)
    release.set_ready(0, 1, 2)
    release.helm("upgrade", CHART, PLAIN)
    release.helm("rollback")
    assert release.founded() == "true"

    for lost, founded in ((NODES[:2], "true"), (NODES, "false")):
        release.helm("uninstall")
        for name in lost:
            claim = release.path(f"persistentvolumeclaims/data-{name}")
            release.server.call("PATCH", claim, {"metadata": {"finalizers": None}}, "merge-patch+json")
            release.server.call("DELETE", claim)
        release.helm("install", CHART, PLAIN)
        assert release.founded() == founded


@pytest.mark.slow
def test_a_reinstall_keeps_the_certificates_and_refuses_nodes_that_they_lack(release: Release) -> None:
    release.helm("install", CHART)
    before = release.certificates()
    release.helm("uninstall")
    with pytest.raises(HelmError, match="lacks the name raftstate-3"):
        release.helm("install", CHART, "--set=nodes=5")
    release.helm("install", CHART)
    assert release.certificates() == before


@pytest.mark.slow
def test_an_install_of_the_chart_of_0_8_0_upgrades_and_rolls_back(release: Release, tmp_path: Path) -> None:
    old = tmp_path / "chart.tgz"
    command = ["git", "archive", "--prefix=raftstate/", f"--output={old}", f"{RELEASE}:docker/chart"]
    if subprocess.run(command, cwd=ROOT, check=False).returncode:
        pytest.skip("can't get the released chart from git")
    release.helm("install", old)
    release.set_ready(1, 2)
    before = release.ids(), release.certificates()
    release.helm("upgrade", CHART, "--reuse-values", CHANGE)
    release.start_updater()
    release.expect("waiting for raftstate-0 to be ready")
    assert (release.ids(), release.certificates(), release.founded()) == (*before, "true")
    release.expect_restart(2)
    assert release.changed() == [False, False, True]
    release.helm("rollback")
    assert release.certificates() == before[1]
