"""Runs Kubernetes' API server and controllers on a cluster, with their files in the working directory."""

from __future__ import annotations

import http.client
import json
import select
import ssl
import threading
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from raftstate.cli.cluster.make_certificates import make_authority, make_certificate
from tests.etcd_api.nodes import Nodes
from tests.etcd_api.shell import Program
from tests.support.waiting import HANG_S, until

PROGRAMS = ("kube-apiserver", "kube-controller-manager")
_PORT = 2443
_KEY, _CERTIFICATE, _CA = "certs/server/tls.key", "certs/server/tls.crt", "certs/ca.crt"
_OPTIONS = {
    "bind-address": "127.0.0.1",
    "advertise-address": "127.0.0.1",
    "endpoint-reconciler-type": "none",  # it refuses loopback
    "secure-port": _PORT,
    "tls-cert-file": _CERTIFICATE,
    "tls-private-key-file": _KEY,
    "token-auth-file": "tokens",
    "authorization-mode": "RBAC",
    "service-account-issuer": "judge",
    "service-account-key-file": _CERTIFICATE,
    "service-account-signing-key-file": _KEY,
    "service-cluster-ip-range": "127.1.0.0/24",
}
_KUBECONFIG = {
    "clusters": [
        {"name": "judge", "cluster": {"server": f"https://127.0.0.1:{_PORT}", "certificate-authority": _CA}}
    ],
    "users": [{"name": "judge", "user": {"token": "judge"}}],
    "contexts": [{"name": "judge", "context": {"cluster": "judge", "user": "judge"}}],
    "current-context": "judge",
}


class ApiServer:
    def __init__(self, nodes: Nodes) -> None:
        make_authority(Path("certs"), 30)
        make_certificate(Path("certs"), "server", ["127.0.0.1"], 29)
        Path("tokens").write_text("judge,judge,1,system:masters\n")
        Path("kubeconfig").write_text(json.dumps(_KUBECONFIG))
        self._options = _OPTIONS | {"etcd-servers": ",".join(f"http://{each}" for each in nodes.endpoints)}
        self._tls = ssl.create_default_context(cafile=_CA)

    def start(self, log_name: str, more_options: str) -> Program:
        """Start the server, and wait until it is ready."""
        options = " ".join(f"--{name}={value}" for name, value in self._options.items())
        server = Program(log_name, f"kube-apiserver {options} {more_options}")
        self._of_thread = threading.local()
        server.wait_for("Serving securely")
        until(lambda: self.text("/readyz") == "ok", lambda: self.text("/readyz"))
        return server

    def start_controllers(self, more_options: str) -> Program:
        return Program(
            "controllers",
            "kube-controller-manager --kubeconfig=kubeconfig --secure-port=0 --kube-api-qps=200"
            f" --service-account-private-key-file={_KEY} --flex-volume-plugin-dir=flex {more_options}",
        )

    def request(self, method: str, path: str, body: object = None) -> http.client.HTTPResponse:
        """Send a request on this thread's connection. Read the whole answer before the next one."""
        connection = getattr(self._of_thread, "connection", None)
        if connection is None:
            connection = http.client.HTTPSConnection("127.0.0.1", _PORT, timeout=HANG_S, context=self._tls)
            self._of_thread.connection = connection
        elif connection.sock and select.select([connection.sock], [], [], 0)[0]:
            connection.close()  # the server has closed it as idle; the request opens it again
        headers = {"Authorization": "Bearer judge", "Content-Type": "application/json"}
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        return connection.getresponse()

    def text(self, path: str) -> str:
        return self.request("GET", path).read().decode()

    def status(self, path: str) -> int:
        answer = self.request("GET", path)
        answer.read()
        return answer.status

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Return the answer to a request that must succeed."""
        answer = self.request(method, path, body)
        text = answer.read().decode()
        assert answer.status < 300, text
        return json.loads(text)

    def create(self, path: str, name: str, **fields: object) -> None:
        self.call("POST", path, {"metadata": {"name": name}, **fields})

    def items(self, path: str, **query: object) -> list[Any]:
        """Return the objects of all pages of a list."""
        items = []
        while True:
            page = self.call("GET", f"{path}?{urlencode(query)}")
            items += page["items"]
            query["continue"] = page["metadata"].get("continue")
            if not query["continue"]:
                return items
