"""Builds the image `raftstate` from this clone.

The wheels are collected here for the base image's Python, so the build itself needs no network.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import msgspec
from packaging.requirements import Requirement

from raftstate.errors import FailedPreconditionError

IMAGE = "raftstate"
BASE = "python:3.13-slim"
OWN_BASE = "raftstate-base"
"""The base image that docker/base.sh builds if `BASE` can't be pulled."""
EXTRAS = ("backup", "ui")
"""The extras that the Dockerfile installs. The Helm chart runs backups and the web UI from the same image."""
ROOT = Path(__file__).resolve().parent.parent
DOCKER = ROOT / "docker"

_TELL_PYTHON = (
    "import json, os, sys; print(json.dumps({'python': '%d.%d' % sys.version_info[:2],"
    " 'machine': os.uname().machine, 'libc': os.confstr('CS_GNU_LIBC_VERSION')}))"
)


class _Python(msgspec.Struct):
    """The Python and system for which wheels are needed. `libc`: such as "glibc 2.41"."""

    python: str
    machine: str
    libc: str


def build(base: str | None = None, image: str = IMAGE) -> None:
    """Build the image, and report slow steps on stderr.

    Args:
        base: the base image; None: `BASE`, or an image of Debian's packages if that can't be pulled.
        image: its name.

    Raises FailedPreconditionError.
    """
    base = base or _default_base()
    found = docker("run", "--rm", "--network=none", "--entrypoint=python3", base, "-c", _TELL_PYTHON)
    print(f"building the image {image} on {base}", file=sys.stderr, flush=True)
    with tempfile.TemporaryDirectory(prefix="raftstate-image-") as folder:
        _put_wheels(Path(folder) / "wheels", msgspec.json.decode(found, type=_Python))
        shutil.copy(DOCKER / "Dockerfile", folder)
        docker("build", "--quiet", "--force-rm", "--build-arg", f"BASE={base}", "--tag", image, folder)


def docker(*arguments: str) -> str:
    """Run a docker command and return its output. Raises FailedPreconditionError with docker's message."""
    return run(["docker", *arguments])


def run(
    command: Sequence[str | Path],
    *,
    told: str = "",
    settings: dict[str, str] | None = None,
    with_errors: bool = False,
    folder: Path | None = None,
) -> str:
    """Run a command and return its output. Only this process handles a Ctrl-C at the terminal.

    Args:
        command: the command and its arguments.
        told: the standard input.
        settings: additional environment variables.
        with_errors: return the output on stderr, too.
        folder: where it runs; None: in the current folder.

    Raises FailedPreconditionError with the command's message if it fails or is not installed.
    """
    environment = {**os.environ, **(settings or {})}
    try:
        ended = subprocess.run(
            command,
            input=told,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT if with_errors else subprocess.PIPE,
            text=True,
            env=environment,
            cwd=folder,
            start_new_session=True,
            check=False,
        )
    except (FileNotFoundError, PermissionError):  # the latter if a folder in PATH is unreadable
        raise FailedPreconditionError(f"{command[0]} is not installed") from None
    if ended.returncode:
        shown = " ".join(map(str, command[:3]))
        raise FailedPreconditionError(f"`{shown} ...` failed: {(ended.stderr or ended.stdout).strip()}")
    return ended.stdout


@contextmanager
def uninterrupted() -> Generator[None]:
    """Let a cleanup finish: a Ctrl-C or SIGTERM raises KeyboardInterrupt only after the block."""
    received: list[int] = []
    handlers = {
        each: signal.signal(each, lambda number, _: received.append(number))
        for each in (signal.SIGINT, signal.SIGTERM)
    }
    try:
        yield
    finally:
        for each, handler in handlers.items():
            signal.signal(each, handler)
    if received:
        raise KeyboardInterrupt


def _default_base() -> str:
    for image in (BASE, OWN_BASE):
        if docker("images", "--quiet", image):
            return image
    try:
        docker("pull", "--quiet", BASE)
    except FailedPreconditionError as error:
        print(f"{error}\nmaking a base image of Debian's packages instead", file=sys.stderr, flush=True)
        run([DOCKER / "base.sh", OWN_BASE])
        return OWN_BASE
    return BASE


def _put_wheels(folder: Path, target: _Python) -> None:
    """Put the wheels of raftstate and of all its dependencies into a folder."""
    pip: list[str | Path] = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
    # With the current time in it, every wheel would be different, and docker would rebuild everything.
    timeless = {"SOURCE_DATE_EPOCH": "315532800"}  # 1980: the earliest time in a zip file
    run([*pip, "wheel", "--no-deps", "--wheel-dir", folder, ROOT], settings=timeless)
    platforms = [f"--platform={platform}" for platform in _platforms(target)]
    fitting = ["--only-binary=:all:", f"--python-version={target.python}", *platforms]
    pinned: list[str | Path] = ["--constraint", ROOT / "constraints.txt"]
    run([*pip, "download", "--dest", folder, *pinned, *fitting, *_requirements(target.python)])


def _requirements(python: str) -> Iterator[str]:
    """Yield raftstate's dependencies for a version of Python. pip itself would use the version that runs
    it.
    """
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    extras = (line for extra in EXTRAS for line in project["optional-dependencies"][extra])
    for line in (*project["dependencies"], *extras):
        requirement = Requirement(line)
        if requirement.marker is None or requirement.marker.evaluate({"python_version": python}):
            requirement.marker = None
            yield str(requirement)


def _platforms(target: _Python) -> Iterator[str]:
    """Yield the platform tags of wheels that fit a system."""
    kind, _, version = target.libc.partition(" ")
    if kind != "glibc":
        raise FailedPreconditionError(f"the base image has {target.libc}, and needs glibc, as Debian has it")
    yield f"manylinux2014_{target.machine}"
    for minor in range(17, int(version.split(".")[1]) + 1):
        yield f"manylinux_2_{minor}_{target.machine}"
