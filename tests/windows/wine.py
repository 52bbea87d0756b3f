"""Sets up Wine with Python for Windows."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from zlib import crc32

ROOT = Path(__file__).resolve().parents[2]
FOLDER = Path.home() / ".cache" / "raftstate-wine" / f"{crc32(bytes(ROOT)):08x}"
"""Each clone has its own, but outside: Wine makes a link to /, and a search of the clone could follow it."""
PYTHON = FOLDER / "python" / "python.exe"
PYTHON_VERSION = "3.11"
"""Later ones ask WMI for the platform, by a function that Wine 8 lacks."""

_COMPILER = "x86_64-w64-mingw32-gcc"
_TOOLS = {
    "wine": "Debian's wine and wine64",
    _COMPILER: "Debian's gcc-mingw-w64-x86-64-win32",
    "micromamba": "micromamba",
}
_PACKAGES = ".[langgraph,postgres,ui]", "hypothesis", "pytest", "pytest-asyncio", "pytest-timeout"

_RANDOM_BYTES = """
#include <windows.h>
BOOLEAN NTAPI SystemFunction036(PVOID, ULONG);
__declspec(dllexport) BOOL WINAPI ProcessPrng(PBYTE to, SIZE_T size) { return SystemFunction036(to, size); }
"""
"""Wheels that are written in Rust call this function of bcryptprimitives.dll, which Wine 8 lacks."""


@contextmanager
def wine() -> Iterator[dict[str, str]]:
    """Install what is missing, and yield the environment for `wine`. End its processes afterwards."""
    missing = [package for tool, package in _TOOLS.items() if not shutil.which(tool)]
    if missing:
        sys.exit(f"to run the tests under Wine, install {', and '.join(missing)}")
    _install_python()
    environment = {
        **os.environ,
        "WINEPREFIX": str(FOLDER / "wine"),
        "WINEPATH": f"Z:{PYTHON.parent / 'Library' / 'bin'}",
        "WINEDEBUG": "-all",
        "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe,winedbg.exe=",  # no downloads or dialogs
        "LC_ALL": "C.UTF-8",  # for the names of files
        "PYTHONPATH": f"Z:{ROOT}",
    }
    try:
        library = FOLDER / "wine/drive_c/windows/system32/bcryptprimitives.dll"
        if not library.exists():
            subprocess.run(["wine", "wineboot", "--init"], env=environment, check=True)
            subprocess.run(["wine", "winecfg", "-v", "win10"], env=environment, check=True)
            command = [_COMPILER, "-shared", "-o", library, "-x", "c", "-", "-ladvapi32"]
            subprocess.run(command, input=_RANDOM_BYTES, text=True, check=True)
        yield environment
    finally:
        subprocess.run(["wineserver", "--kill"], env=environment, check=False)  # only this WINEPREFIX


def _install_python() -> None:
    create = ["micromamba", "create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge"]
    if not PYTHON.exists():
        wanted = ["--platform", "win-64", f"python={PYTHON_VERSION}"]
        subprocess.run([*create, "--prefix", PYTHON.parent, *wanted], check=True)
    uv = FOLDER / "uv" / "bin" / "uv"  # pip would choose the dependencies for Linux
    if not uv.exists():
        subprocess.run([*create, "--prefix", FOLDER / "uv", "uv"], check=True)
    install = [
        uv,
        "pip",
        "install",
        "--quiet",
        "--python",
        sys.executable,
        "--constraints",
        "constraints.txt",
    ]
    platform = ["--python-platform", "windows", "--python-version", PYTHON_VERSION]
    target = ["--target", PYTHON.parent / "Lib" / "site-packages"]
    subprocess.run([*install, *platform, *target, "--editable", *_PACKAGES], cwd=ROOT, check=True)
