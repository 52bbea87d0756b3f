"""Builds the sdist and the wheel in dist/, checks them, and tries the wheel as a user would.

`make release` runs this. It uploads nothing.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
DIST = ROOT / "dist"


def run(*command: str | Path, folder: Path = ROOT) -> None:
    """Run a command, and exit if it fails. PYTHONPATH is left out, because it could lead to the clone."""
    print("==", *command, flush=True)
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
    if subprocess.run(command, cwd=folder, env=environment, check=False).returncode:
        sys.exit("this command failed, so don't release the files in dist/")


def check_version(version: str) -> None:
    """Exit unless all files that name the version agree."""
    lines = {
        "CHANGELOG.md": [f"## [{version}]"],
        "docker/chart/Chart.yaml": [f"version: {version}\n", f'appVersion: "{version}"'],
    }
    for name, wanted in lines.items():
        for line in wanted:
            if f"\n{line}" not in (ROOT / name).read_text("utf-8"):
                sys.exit(f"pyproject.toml has the version {version}, but {name} has no line `{line.strip()}`")


def check_contents(wheel: Path) -> None:
    """Exit unless the wheel holds exactly the files of the package, without its design pages."""
    files = (path for path in (ROOT / "raftstate").rglob("*") if path.is_file())
    wanted = {
        path.relative_to(ROOT).as_posix()
        for path in files
        if "__pycache__" not in path.parts and not path.name.startswith(".") and path.name != "DESIGN.md"
    }
    with zipfile.ZipFile(wheel) as archive:
        found = {name for name in archive.namelist() if ".dist-info/" not in name}
    if wanted - found:
        sys.exit(f"the wheel lacks {sorted(wanted - found)}; do pyproject.toml or .gitignore exclude them?")
    if found - wanted:
        sys.exit(f"the wheel has files that are not in the package: {sorted(found - wanted)}")
    print(f"== the wheel holds all {len(found)} files of the package")


def check_used_clone() -> None:
    """Exit if a module that was deleted after one build gets into the next, as in an upgrade from a clone."""
    with tempfile.TemporaryDirectory(prefix="raftstate-release-") as name:
        clone, wheels = Path(name, "clone"), Path(name, "wheels")
        shutil.copytree(ROOT / "raftstate", clone / "raftstate")
        for file in ("pyproject.toml", "README.md", "LICENSE", "NOTICE"):
            shutil.copy(ROOT / file, clone)
        pip = (sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check")
        deleted = clone / "raftstate" / "deleted.py"
        deleted.touch()
        run(*pip, "wheel", "--no-deps", "--wheel-dir", wheels / "first", ".", folder=clone)
        deleted.unlink()
        run(*pip, "wheel", "--no-deps", "--wheel-dir", wheels / "second", ".", folder=clone)
        [wheel] = (wheels / "second").iterdir()
        check_contents(wheel)


def try_out(wheel: Path) -> None:
    """Install the wheel outside the clone, with the newest dependencies, and run the demo there."""
    with tempfile.TemporaryDirectory(prefix="raftstate-release-") as name:
        folder = Path(name)
        run(sys.executable, "-m", "venv", "venv", folder=folder)
        run("venv/bin/pip", "install", "--quiet", "--disable-pip-version-check", wheel, folder=folder)
        run("venv/bin/raftstate", "--version", folder=folder)
        run("venv/bin/raftstate", "demo", folder=folder)


def main() -> None:
    """Make the release."""
    version = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    check_version(version)
    if DIST.exists():
        shutil.rmtree(DIST)
    # This builds the wheel from the sdist, so it tests the sdist, too.
    run(sys.executable, "-m", "build", "--quiet")
    sdist, wheel = DIST / f"raftstate-{version}.tar.gz", DIST / f"raftstate-{version}-py3-none-any.whl"
    run(sys.executable, "-m", "twine", "check", "--strict", sdist, wheel)
    check_contents(wheel)
    check_used_clone()
    try_out(wheel)
    print(f"== ready: {sdist.relative_to(ROOT)} and {wheel.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
