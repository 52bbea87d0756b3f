"""Checks that all modules can be imported, and that the demo runs, with the lowest versions of all
dependencies that pyproject.toml allows.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parent.parent
IMPORT_ALL = """
import importlib, pkgutil, raftstate

for module in pkgutil.walk_packages(raftstate.__path__, "raftstate."):
    # __main__ would run, `testing` needs pytest, and `integrations` and `ui` need extras.
    needs_extra = module.name.startswith(("raftstate.integrations.", "raftstate.ui."))
    if not module.name.endswith(("__main__", ".testing")) and not needs_extra:
        importlib.import_module(module.name)
"""


def lowest_versions() -> Iterator[str]:
    """Yield the lines of a file of constraints for pip."""
    for line in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]:
        requirement = Requirement(line)
        lowest = next(each.version for each in requirement.specifier if each.operator == ">=")
        marker = f"; {requirement.marker}" if requirement.marker else ""
        yield f"{requirement.name}=={lowest}{marker}\n"


with tempfile.TemporaryDirectory() as name:
    folder = Path(name)
    (folder / "constraints.txt").write_text("".join(lowest_versions()))
    # pip writes into the folder that it builds from, and other steps use the clone meanwhile.
    shutil.copytree(ROOT / "raftstate", folder / "source" / "raftstate")
    for file in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / file, folder / "source")
    for command in (
        [sys.executable, "-m", "venv", "venv"],
        [
            "venv/bin/pip",
            "install",
            "--quiet",
            "--disable-pip-version-check",
            "-c",
            "constraints.txt",
            "./source",
        ],
        ["venv/bin/python", "-c", IMPORT_ALL],
        ["venv/bin/raftstate", "demo"],
    ):
        subprocess.run(command, cwd=folder, check=True)
