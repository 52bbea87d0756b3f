"""Builds `slow_sync.c`, which adds 1 ms to each sync of the programs that load it."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from chaos.errors import UnavailableError


@contextmanager
def environment() -> Iterator[dict[str, str]]:
    """Yield the environment for a program with slow syncs. Its children inherit them.

    Raises `UnavailableError` if the library can't be built or loaded.
    """
    if sys.platform != "linux":
        raise UnavailableError("slow syncs need Linux")
    if shutil.which("cc") is None:
        raise UnavailableError("slow syncs need a C compiler (Debian: apt-get install gcc libc6-dev)")
    with tempfile.TemporaryDirectory(prefix="raftstate-bench-") as folder:
        library, source = Path(folder) / "slow_sync.so", Path(__file__).with_suffix(".c")
        command = ["cc", "-O2", "-shared", "-fPIC", "-o", str(library), str(source), "-ldl"]
        built = subprocess.run(command, capture_output=True, text=True, check=False)
        if built.returncode != 0:
            raise UnavailableError(f"cc can't build {source.name}: {built.stderr.strip()}")
        for path in (library.parent, library):
            path.chmod(0o755)  # PostgreSQL may run as another user
        try:
            ctypes.CDLL(str(library))  # LD_PRELOAD would only warn, and the syncs would stay fast
        except OSError as error:
            raise UnavailableError(f"{library.name} can't be loaded: {error}") from error
        yield os.environ | {"LD_PRELOAD": str(library)}
