"""Builds and runs load.go, with Debian's Go libraries."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from bench.compare import TIMEOUT_S
from bench.systems import etcd, floor, raftstate, secure
from chaos.errors import UnavailableError

LIBRARIES = Path("/usr/share/gocode")

Running = raftstate.RaftstateStore | etcd.EtcdStore | floor.Ports | secure.Secured


def missing() -> str | None:
    """Return what is not installed, and how to install it; None: nothing."""
    if shutil.which("go") and (LIBRARIES / "src/go.etcd.io/etcd/clientv3").is_dir():
        return None
    return "Go or etcd's Go client is missing (Debian 12: apt-get install golang-go golang-etcd-server-dev)"


def build(folder: Path) -> Path:
    """Build the program in a folder, and return its path. Raises `UnavailableError`."""
    program = folder / "load"
    environment = os.environ | {"GOPATH": str(LIBRARIES), "GO111MODULE": "off", "CGO_ENABLED": "0"}
    if subprocess.call(["go", "build", "-o", program, Path(__file__).with_name("load.go")], env=environment):
        raise UnavailableError("the Go client can't be built; the compiler's error is above")
    return program


class GoClient:
    """The running program."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self.pid = process.pid
        self._orders, self._figures = process.stdin, process.stdout

    async def measure(self, call: str, callers: int, seconds: float) -> dict[str, float]:
        """Make calls, and return their figures. Raises `UnavailableError` if one fails or hangs."""
        self._orders.write(f"{call} {callers} {seconds}\n".encode())
        try:
            line = await asyncio.wait_for(self._figures.readline(), seconds + TIMEOUT_S)
        except TimeoutError:
            raise UnavailableError(f"a {call} of the Go client got no answer for {TIMEOUT_S:g} s") from None
        if not line:
            raise UnavailableError("a call of the Go client has failed; its error is above")
        figures: dict[str, float] = json.loads(line)
        return figures


@asynccontextmanager
async def running(program: Path, store: Running, options: Sequence[str]) -> AsyncIterator[GoClient]:
    """Run the program. `options`: see load.go."""
    command, environment = [f"-endpoints={','.join(store.endpoints)}", *options], dict(os.environ)
    if isinstance(store, secure.Secured):
        command += [f"-tls={store.tls}", f"-user={secure.USER}"]
        environment["PASSWORD"] = store.password
    process = await asyncio.create_subprocess_exec(
        program, *command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment
    )
    try:
        yield GoClient(process)
    finally:
        with suppress(ProcessLookupError):  # it ends by itself after a failed call
            process.kill()
        await process.wait()
