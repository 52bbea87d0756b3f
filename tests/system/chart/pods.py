"""Runs the chart's pods as processes, with their rendered arguments, variables and secrets.

Only places change: each mount becomes a folder, each pod's name `localhost`, and each port a free one.
"""

from __future__ import annotations

import base64
import http.client
import os
import re
import shutil
import ssl
import subprocess
import sys
from pathlib import Path
from typing import Any, Self

from raftstate.supervisor import free_ports
from tests.system.chart.helm import Objects, eventually, pod_of

NODES = ("raftstate-0", "raftstate-1", "raftstate-2")
UI, BACKUP = "raftstate-ui", "raftstate-backup"
_WORKLOADS = {UI: ("Deployment", UI), BACKUP: ("CronJob", BACKUP)}


class Pods:
    """The pods of a release. `objects` may be replaced, as by an upgrade."""

    def __init__(self, objects: Objects, folder: Path) -> None:
        self.objects = objects
        self._folder = folder
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        places = [
            (pod, port["containerPort"]) for pod in (*NODES, UI) for port in self._container(pod)["ports"]
        ]
        self.ports = dict(zip(places, free_ports(len(places)), strict=True))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(*self._processes)

    def _spec(self, pod: str) -> Any:
        return pod_of(self.objects[_WORKLOADS.get(pod, ("StatefulSet", "raftstate"))])["spec"]

    def _container(self, pod: str) -> Any:
        [container] = self._spec(pod)["containers"]
        return container

    def _init_containers(self, pod: str) -> Any:
        return self._spec(pod).get("initContainers", [])

    def _mounts(self, pod: str) -> list[Any]:
        containers = [*self._init_containers(pod), self._container(pod)]
        return [mount for container in containers for mount in container["volumeMounts"]]

    def local(self, pod: str, text: str) -> str:
        """Return an argument or a variable with the places on this machine."""
        if any(text.startswith(mount["mountPath"]) for mount in self._mounts(pod)):
            return f"{self._folder / pod}{text}"
        name = r"(raftstate-\d)\.raftstate-nodes\.team\.svc\.cluster\.local:(\d+)"
        text = re.sub(name, lambda found: f"localhost:{self.ports[found[1], int(found[2])]}", text)
        text = re.sub(r"(?<=^0\.0\.0\.0:)\d+|(?<=^--port=)\d+", lambda found: self._own(pod, found[0]), text)
        return text.replace("0.0.0.0", "127.0.0.1")

    def _own(self, pod: str, port: str) -> str:
        return str(self.ports[pod, int(port)])

    def _value(self, pod: str, variable: Any) -> str:
        match variable:
            case {"value": value}:
                return self.local(pod, value)
            case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                return pod
            case {"valueFrom": {"configMapKeyRef": {"name": name, "key": key}}}:
                return self.objects["ConfigMap", name]["data"][key]
        raise AssertionError(f"unknown kind of variable: {variable}")

    def mount(self, pod: str) -> dict[str, str]:
        """Make a pod's volumes, and return its environment."""
        secrets = {each["name"]: each["secret"] for each in self._spec(pod)["volumes"] if "secret" in each}
        for mount in self._mounts(pod):
            folder = Path(self.local(pod, mount["mountPath"]))
            if not folder.exists():
                folder.mkdir(parents=True)
                if (secret := secrets.get(mount["name"])) is None:
                    (folder / "lost+found").mkdir()
                    continue
                for name, content in self.objects["Secret", secret["secretName"]]["data"].items():
                    (folder / name).write_bytes(base64.b64decode(content))
                    (folder / name).chmod(secret["defaultMode"])
        return self._environment(pod, self._container(pod))

    def _environment(self, pod: str, container: Any) -> dict[str, str]:
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("RAFTSTATE_")}
        return inherited | {each["name"]: self._value(pod, each) for each in container["env"]}

    def _command(self, pod: str, arguments: Any) -> list[str]:
        given = arguments or self._container(pod)["args"]
        return [sys.executable, "-m", "raftstate", *(self.local(pod, each) for each in given)]

    def start(self, *pods: str) -> None:
        for pod in pods:
            self._start(pod, self._container(pod))

    def start_init(self, pod: str) -> subprocess.Popen[bytes]:
        """Start a pod's init container. The test starts the pod itself once that has ended."""
        [container] = self._init_containers(pod)
        return self._start(pod, container)

    def _start(self, pod: str, container: Any) -> subprocess.Popen[bytes]:
        self.mount(pod)
        command, environment = self._command(pod, container["args"]), self._environment(pod, container)
        with (self._folder / f"{pod}.log").open("wb") as log:
            self._processes[pod] = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
        return self._processes[pod]

    def run(self, pod: str, *arguments: str) -> str:
        """Run a command in a pod, as `kubectl exec` does, or else the pod's own. Return its output."""
        command = self._command(pod, arguments)
        done = subprocess.run(command, env=self.mount(pod), capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def kill(self, *pods: str) -> None:
        for pod in pods:
            self._processes[pod].kill()
            self._processes.pop(pod).wait()

    def lose_volumes(self, *pods: str) -> None:
        for pod in pods:
            shutil.rmtree(self.local(pod, "/data"))

    def logs(self, *pods: str) -> str:
        return "".join((self._folder / f"{pod}.log").read_text() for pod in pods or self._processes)

    def passes(self, pod: str, probe: str) -> bool:
        """Ask one of a pod's probes as a kubelet does, which doesn't verify certificates."""
        container = self._container(pod)
        asked = container[f"{probe}Probe"]["httpGet"]
        [port] = [each["containerPort"] for each in container["ports"] if each["name"] == asked["port"]]
        return self.get(pod, port, asked["path"], is_tls=asked["scheme"] == "HTTPS")[0] == 200

    def get(
        self, pod: str, port: int, path: str, *, is_tls: bool = False, token: str = ""
    ) -> tuple[int, str]:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        place = "127.0.0.1", self.ports[pod, port]
        link = (
            http.client.HTTPSConnection(*place, context=tls) if is_tls else http.client.HTTPConnection(*place)
        )
        try:
            link.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
            answer = link.getresponse()
            return answer.status, answer.read().decode()
        finally:
            link.close()

    def wait(self, probe: str, *pods: str) -> None:
        eventually(lambda: all(self.passes(pod, probe) for pod in pods), self.logs)
