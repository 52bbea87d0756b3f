"""Runs Helm on the chart, alone or against a real API server on loopback. No kubelet runs, so no pod does."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import ssl
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import yaml

from raftstate.cli.cluster.make_certificates import make_authority, make_certificate
from raftstate.supervisor import free_ports
from tests.support.etcd_server import EtcdServer
from tests.support.waiting import until

ROOT = Path(__file__).resolve().parents[3]
CHART = ROOT / "docker/chart"

Objects = dict[tuple[str, str], Any]
"""Objects of Kubernetes by their kind and name."""


def needs(program: str, package: str) -> pytest.MarkDecorator:
    reason = f"there is no {program} on PATH; conda-forge has it in {package}"
    return pytest.mark.skipif(shutil.which(program) is None, reason=reason)


needs_helm = needs("helm", "kubernetes-helm")
needs_api_server = needs("kube-apiserver", "kubernetes-server")
needs_controllers = needs("kube-controller-manager", "kubernetes-server")


class HelmError(Exception):
    """Helm failed. The message is its output."""


def helm(*arguments: object, kubeconfig: Path | str = os.devnull) -> str:
    """Run Helm, and return its output. It never sees the user's own clusters."""
    environment = {key: value for key, value in os.environ.items() if not key.startswith(("HELM_", "KUBE"))}
    done = subprocess.run(
        ["helm", *map(str, arguments)],
        env={**environment, "KUBECONFIG": str(kubeconfig), "KUBECACHEDIR": f"{kubeconfig}.cache"},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise HelmError(done.stdout + done.stderr)
    return done.stdout


def render(*values: str, namespace: str = "team") -> Objects:
    """Return what `helm template` makes of the chart for the release "raftstate"."""
    text = helm("template", "raftstate", CHART, "-n", namespace, *(f"--set={each}" for each in values))
    return {(each["kind"], each["metadata"]["name"]): each for each in yaml.safe_load_all(text) if each}


def pod_of(workload: Any) -> Any:
    """Return the template for the pods of a StatefulSet, a Deployment or a CronJob."""
    return workload["spec"].get("jobTemplate", workload)["spec"]["template"]


def eventually(holds: Callable[[], object], describe: Callable[[], str]) -> None:
    """Wait until something holds. A refused connection means "not yet"."""

    def answers() -> object:
        with suppress(OSError):
            return holds()
        return False

    until(answers, describe)


class ApiServer:
    """A client of an API server."""

    def __init__(self, folder: Path, port: int, token: str) -> None:
        self._url, self._token = f"https://127.0.0.1:{port}", token
        ca = folder / "certs/ca.crt"
        tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=ca))
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), tls)
        self._kubeconfig = folder / "kubeconfig"
        config = {
            "clusters": [
                {"name": "test", "cluster": {"server": self._url, "certificate-authority": str(ca)}}
            ],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self._kubeconfig.touch(0o600)
        self._kubeconfig.write_text(json.dumps(config))

    def helm(self, *arguments: object) -> str:
        return helm(*arguments, kubeconfig=self._kubeconfig)

    @contextmanager
    def controllers(self) -> Iterator[None]:
        """Run the controllers of StatefulSets and disruption budgets."""
        options = "--controllers=statefulset,disruption", "--leader-elect=false", "--secure-port=0"
        command = ["kube-controller-manager", f"--kubeconfig={self._kubeconfig}", *options]
        with (
            self._kubeconfig.with_name("controllers.log").open("wb") as log,
            subprocess.Popen(command, stdout=log, stderr=log) as process,
        ):
            try:
                yield
            finally:
                process.kill()

    def call(
        self, method: str, path: str, body: Any = None, kind: str = "json", user: str = ""
    ) -> tuple[int, str]:
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": f"application/{kind}"}
        if user:
            headers["Impersonate-User"] = user
        data = None if body is None else json.dumps(body).encode()
        try:
            answer = self._opener.open(urllib.request.Request(self._url + path, data, headers, method=method))
        except urllib.error.HTTPError as error:
            answer = error
        with answer:
            return answer.status, answer.read().decode()

    def apply(self, thing: Any) -> str:
        """Apply an object as `kubectl apply --server-side` does. Return the refusal; empty: none."""
        query = "?fieldManager=test&fieldValidation=Strict"
        status, text = self.call("PATCH", path_of(thing) + query, thing, "apply-patch+yaml")
        return "" if status < 300 else json.loads(text)["message"]

    def get(self, thing: Any) -> Any:
        status, text = self.call("GET", path_of(thing))
        assert status == 200, text
        return json.loads(text)


def path_of(thing: Any) -> str:
    version, about = thing["apiVersion"], thing["metadata"]
    within = f"/namespaces/{about['namespace']}" if "namespace" in about else ""
    return (
        f"/{'apis' if '/' in version else 'api'}/{version}{within}/{thing['kind'].lower()}s/{about['name']}"
    )


@contextmanager
def api_server(folder: Path) -> Iterator[ApiServer]:
    """Run an API server with an etcd of its own."""
    make_authority(folder / "certs", 2)
    make_certificate(folder / "certs", "server", ["127.0.0.1"], 1)
    key, token = folder / "certs/server/tls.key", secrets.token_hex()
    (folder / "tokens").write_text(f"{token},test,test,system:masters\n")
    with EtcdServer(folder) as etcd, (folder / "server.log").open("wb") as log:
        [port] = free_ports(1)
        options = {
            "etcd-servers": f"http://{etcd.addresses[0]}",
            "bind-address": "127.0.0.1",
            "advertise-address": "127.0.0.1",
            "endpoint-reconciler-type": "none",  # it refuses loopback
            "secure-port": port,
            "tls-cert-file": key.with_suffix(".crt"),
            "tls-private-key-file": key,
            "token-auth-file": folder / "tokens",
            "authorization-mode": "RBAC",
            "service-account-issuer": "test",
            "service-account-key-file": key.with_suffix(".crt"),
            "service-account-signing-key-file": key,
            "service-cluster-ip-range": "127.1.0.0/24",
            "disable-admission-plugins": "ServiceAccount",  # no controller makes the default account
        }
        command = ["kube-apiserver", *(f"--{name}={value}" for name, value in options.items())]
        with subprocess.Popen(command, stdout=log, stderr=log) as process:
            try:
                server = ApiServer(folder, port, token)
                tail = lambda: (folder / "server.log").read_text()[-3_000:]  # noqa: E731
                eventually(lambda: process.poll() or server.call("GET", "/readyz")[0] == 200, tail)
                assert process.poll() is None, tail()
                yield server
            finally:
                process.kill()
