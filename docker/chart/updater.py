"""Restarts the pods of a changed StatefulSet, and takes a ready one only while all others are ready.

Kubernetes doesn't do that for pods that start in parallel: it restarts the last one whatever the others do.
Pods that start in order would wait for ever, because none is ready without a majority.

A node is not ready while it catches up or waits for its vote, so such a node counts as down.

It also notes that the cluster exists, so that pods never begin a second one on empty volumes.

This file comes with the chart and needs only the standard library, so it runs in every version of the image.
"""

from __future__ import annotations

import http.client
import json
import os
import ssl
import sys
import time
from collections.abc import Callable
from contextlib import closing
from http import HTTPStatus
from pathlib import Path
from typing import Any

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
UNREADY_S_MIN = 30
"""How long a pod must be unready to count as broken. An election or a restart takes less."""


class ApiError(Exception):
    """The API server has refused a call."""


class Updater:
    """Brings the pods to one template.

    Args:
        call: calls the API server; see `call_api`.
        namespace: the StatefulSet's namespace.
        name: its name.
        checksum: that of the template. Each template has its own updater, for which `helm --wait` waits.
    """

    def __init__(
        self, call: Callable[[str, str, Any, str], tuple[int, str]], namespace: str, name: str, checksum: str
    ) -> None:
        self._call, self._name, self._checksum = call, name, checksum
        self._set = f"/apis/apps/v1/namespaces/{namespace}/statefulsets/{name}"
        self._pods = f"/api/v1/namespaces/{namespace}/pods"
        self._founded = f"/api/v1/namespaces/{namespace}/configmaps/{name}-founded"
        self._since_s: dict[tuple[str, bool, str], float] = {}

    def step(self, now_s: float) -> str:
        """Restart at most one pod. Return what is going on; empty: all pods are ready and up to date."""
        nodes = self._ask("GET", self._set)
        if nodes is None or nodes["metadata"].get("annotations", {}).get("raftstate/pod") != self._checksum:
            return "the StatefulSet belongs to another revision of the release"
        status = nodes["status"]
        if status.get("readyReplicas"):
            self._note_founded()
        if status.get("observedGeneration") != nodes["metadata"]["generation"]:
            return "waiting for Kubernetes to see the change"
        revision = status["updateRevision"]
        if status["currentRevision"] != revision:
            # Pods below the partition are made from the current revision. Lowering the partition instead
            # would change a field that Helm or Argo CD owns.
            change = {"status": {"currentRevision": revision}}
            self._ask("PATCH", f"{self._set}/status", change, "merge-patch+json")
            return f"new pods get the revision {revision}"

        names = [f"{self._name}-{number}" for number in reversed(range(nodes["spec"]["replicas"]))]
        found = {name: self._ask("GET", f"{self._pods}/{name}") for name in names}
        pods = {
            name: pod for name, pod in found.items() if pod and "deletionTimestamp" not in pod["metadata"]
        }
        # Times are our own, because the clocks of the machines may differ.
        states = {name: _state(pod) for name, pod in pods.items()}
        self._since_s = {state: self._since_s.get(state, now_s) for state in states.values()}
        steady_s = {name: now_s - self._since_s[state] for name, state in states.items()}
        ready = {name for name, (_, is_ready, _) in states.items() if is_ready}
        old = [
            name for name in pods if pods[name]["metadata"]["labels"]["controller-revision-hash"] != revision
        ]

        for name in old:
            if name not in ready and steady_s[name] >= UNREADY_S_MIN:
                # The change may be its repair. The budget would refuse an eviction if others are down, too.
                self._ask("DELETE", f"{self._pods}/{name}", _if_unchanged(pods[name]))
                return f"restarting {name}, which is not ready"
        if len(ready) < len(names):
            return f"waiting for {', '.join(sorted(set(names) - ready))} to be ready"
        if not old:
            self._note_founded()  # the StatefulSet may not have counted them yet
            return ""
        if min(steady_s.values()) < nodes["spec"]["minReadySeconds"]:
            return "waiting for all pods to stay ready"
        # An eviction counts against the disruption budget, so a drain can't take another pod at that moment.
        eviction = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": old[0]},
            "deleteOptions": {"preconditions": {"uid": pods[old[0]]["metadata"]["uid"]}},
        }
        self._ask("POST", f"{self._pods}/{old[0]}/eviction", eviction)
        return f"restarting {old[0]}"

    def _note_founded(self) -> None:
        """Look each time, because Argo CD makes this ConfigMap anew at each sync."""
        noted = self._ask("GET", self._founded)
        if noted is not None and noted["data"]["founded"] != "true":
            self._ask("PATCH", self._founded, {"data": {"founded": "true"}}, "merge-patch+json")

    def _ask(self, method: str, path: str, body: Any = None, kind: str = "json") -> Any:
        """Return the answer to a call; None: there is no such object. Raises `ApiError`."""
        status, text = self._call(method, path, body, kind)
        if status == HTTPStatus.NOT_FOUND:
            return None
        if status >= HTTPStatus.MULTIPLE_CHOICES:
            raise ApiError(f"{method} {path}: {text.strip()}")
        return json.loads(text)


def _state(pod: Any) -> tuple[str, bool, str]:
    """Return a pod's id, whether it is ready, and when that last changed."""
    ready = {each["type"]: each for each in pod["status"].get("conditions", ())}.get("Ready", {})
    return pod["metadata"]["uid"], ready.get("status") == "True", ready.get("lastTransitionTime", "")


def _if_unchanged(pod: Any) -> Any:
    return {"preconditions": {"resourceVersion": pod["metadata"]["resourceVersion"]}}


def call_api(method: str, path: str, body: Any, kind: str) -> tuple[int, str]:
    """Call the API server as this pod's account, and return the answer's status and text."""
    token = (ACCOUNT / "token").read_text()  # the kubelet renews it
    headers = {"Authorization": f"Bearer {token}", "Content-Type": f"application/{kind}"}
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # Python 3.13's default context refuses older clusters' CAs
    tls.load_verify_locations(ACCOUNT / "ca.crt")
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
    with closing(http.client.HTTPSConnection(host, port, timeout=10, context=tls)) as link:
        link.request(method, path, None if body is None else json.dumps(body), headers)
        answer = link.getresponse()
        return answer.status, answer.read().decode()


def main(namespace: str, name: str, checksum: str, done_file: str) -> None:
    """Run for ever. `done_file` exists while nothing is left to do, for the readiness probe."""
    updater = Updater(call_api, namespace, name, checksum)
    logged = None
    while True:
        try:
            doing = updater.step(time.monotonic())
        except (ApiError, OSError, http.client.HTTPException) as error:
            doing = f"retrying a call to the API server: {error}"
        if doing:
            Path(done_file).unlink(missing_ok=True)
        else:
            Path(done_file).touch()
        if doing != logged:
            print(doing or "all pods are ready and up to date", flush=True)  # noqa: T201 - the pod's log
            logged = doing
        time.sleep(2)


if __name__ == "__main__":
    main(*sys.argv[1:])
