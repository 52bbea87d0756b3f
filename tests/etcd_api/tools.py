"""Finds the judges' programs, and installs their Python packages. `.ci/tools` installs the programs."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import venv
from pathlib import Path

from raftstate._util.permissions import is_root
from tests.support.postgres_server import PROGRAMS as POSTGRES

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / "out" / "etcd-api"
VENV = FOLDER / "venv"
PYTHON = VENV / "bin" / "python"
_FOLDERS = (Path(sys.executable).parent, VENV / "bin", POSTGRES, os.environ["PATH"], "/usr/sbin")
PATH = os.pathsep.join(str(folder) for folder in _FOLDERS if folder)

ISOLATED = (
    *("setpriv", "--pdeathsig=KILL", "unshare"),
    *(() if is_root() else ("--map-root-user",)),
    *("--net", "--ipc", "--pid", "--mount-proc", "--kill-child"),
    # The shell stays as the first process, and reaps orphans. Its end kills all others.
    *("sh", "-c", 'trap "exit 130" INT; ip link set lo up || exit; "$@" & wait $!', "sh"),
)
"""The start of a command that reaches only its own loopback, and leaves no process behind."""

_PACKAGES = {
    "coredns": "conda-forge's coredns",
    "curl": "Debian's curl",
    "dig": "Debian's bind9-dnsutils",
    "etcd": "Debian's etcd-server",
    "etcdctl": "Debian's etcd-client",
    "go": "Debian's golang-go",
    "initdb": "Debian's postgresql",
    "ip": "Debian's iproute2",
    "kube-apiserver": "conda-forge's kubernetes-server",
    "kube-controller-manager": "conda-forge's kubernetes-server",
    "nft": "Debian's nftables",
    "setpriv": "Debian's util-linux",
    "unshare": "Debian's util-linux",
}


def require(programs: set[str]) -> None:
    """Exit with advice unless these programs are installed, and namespaces can be made."""
    missing = [
        f"{program} is missing; install {_PACKAGES[program]}"
        for program in sorted(programs | {"ip", "setpriv", "unshare"})
        if not shutil.which(program, path=PATH)
    ]
    if missing:
        sys.exit(
            "\n".join([*missing, "As root with micromamba, `make test-all PART=etcd-api` installs them."])
        )
    if subprocess.call([*ISOLATED, "true"], env={"PATH": PATH}):
        sys.exit("The judges need namespaces. Run them as root, or allow user namespaces.")


def install_python_packages() -> None:
    """Make the environment of the Python judges, unless it is up to date."""
    wanted, installed = Path(__file__).with_name("requirements.txt"), VENV / "requirements.txt"
    if PYTHON.exists() and installed.exists() and installed.read_text() == wanted.read_text():
        return
    print(f"installing the Python judges into {VENV}", flush=True)
    venv.create(VENV, symlinks=True, clear=True)
    pip = (sys.executable, "-m", "pip", "--python", PYTHON, "--quiet", "--disable-pip-version-check")
    subprocess.run([*pip, "install", "--no-compile", "-r", wanted], check=True)
    shutil.copyfile(wanted, installed)
