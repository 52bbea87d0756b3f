"""Compiles etcd's integration tests, from Debian's source package, against cluster.go."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.etcd_api import expected, tools

_DEBIAN = Path("/usr/share/gocode")
_GOPATH = tools.FOLDER / "go"
_ETCD = "src/go.etcd.io/etcd"
SUITES = {"server": "integration", "client": "clientv3/integration"}
"""The folders in etcd's source. The second imports the first."""
_FILES = {
    "server": "v3_grpc v3_watch v3_lease v3_lock v3_election v3_stm v3_queue v3_barrier v3_double_barrier"
    " v3lock_grpc v3election_grpc",
    "client": "kv txn watch lease mirror namespace leasing",
}
"""The tests of the API for data. The other files test etcd's administration, transport, proxy and API v2."""
_INTERNAL_HELPERS = ("newClusterV3NoClients", "testTLSReload")
"""They reach into etcd's server."""


def binary(suite: str) -> Path:
    return _GOPATH / f"{suite}.test"


def build() -> None:
    """Build each suite's binary. Go's cache makes a second build quick."""
    if not all((_DEBIAN / _ETCD / folder).is_dir() for folder in SUITES.values()):
        sys.exit("The source of etcd 3.4 is missing; install Debian 12's golang-etcd-server-dev")
    print("building etcd's Go tests", flush=True)
    for suite, folder in SUITES.items():
        # A folder `clientv3` would hide etcd's client, too.
        target = _GOPATH / _ETCD / folder.replace("/", "_")
        target.mkdir(parents=True, exist_ok=True)
        for name, text in _sources(suite).items():
            (target / name).write_text(text)
        command = ["go", "test", "-c", "-vet=off", "-o", binary(suite)]
        subprocess.run(command, cwd=target, env=_environment(), check=True)


def build_program(source: Path, target: Path) -> None:
    """Build a program of ours with etcd's client."""
    target.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(["go", "build", "-o", target, source], env=_environment(), check=True)


def _environment() -> dict[str, str]:
    # Our folder comes first, so its package `integration` hides etcd's.
    return os.environ | {"GOPATH": f"{_GOPATH}:{_DEBIAN}", "GO111MODULE": "off", "CGO_ENABLED": "0"}


def _sources(suite: str) -> dict[str, str]:
    """Return a suite's files by name, without the tests that are left out. Most of those don't compile."""
    folder = _DEBIAN / _ETCD / SUITES[suite]
    left_out = [test.split(".")[1] for test in expected.LEFT_OUT["go"] if test.startswith(f"{suite}.")]
    names = [f"{name}_test.go" for name in _FILES[suite].split()]
    files = {name: _read_without(folder / name, [*left_out, *_INTERNAL_HELPERS]) for name in names}
    if suite == "server":
        files["cluster.go"] = Path(__file__).with_name("cluster.go").read_text()
    else:  # the helpers that its tests call
        files["util.go"] = (folder / "util.go").read_text()
        files["helpers_test.go"] = _read_without(folder / "server_shutdown_test.go", [r"[Tt]est\w+"])
    return files


def _read_without(file: Path, functions: list[str]) -> str:
    """Return a file without these functions, and without the imports that only they use.

    Empty lines take their place, so that a failure names its line in the original.
    """
    original = file.read_text()
    function = rf"(?ms)^func ({'|'.join(functions)})\(.*?^\}}"
    text = re.sub(function, lambda found: "\n" * found[0].count("\n"), original)
    unused = _packages_used(original) - _packages_used(text)
    for line, alias, path in re.findall(r'(?m)^(\t(?:(\w+) )?"([\w./-]+)")$', text):
        if (alias or Path(path).name) in unused:
            text = text.replace(line, "", 1)
    return text


def _packages_used(text: str) -> set[str]:
    code = re.sub(r"(?m)^\s*//.*", "", text)
    return set(re.findall(r"(\w+)\.[A-Z]", code))
