"""Generates raftstate/pb from the .proto files beside this script.

python proto/generate.py            write raftstate/pb
python proto/generate.py --check    write nothing; exit 1 when what is checked in is stale

The generators make their code refuse every protobuf and grpcio that is older than they are. This script
removes those checks, so that a new generator doesn't raise what users must install. The bounds in
pyproject.toml take their place, and .ci/lowest.py runs the code with the lowest versions.
"""

from __future__ import annotations

import argparse
import filecmp
import re
import sys
import tempfile
from pathlib import Path

from grpc_tools import protoc

ROOT = Path(__file__).resolve().parent.parent
SOURCE = ROOT / "proto"
TARGET = ROOT / "raftstate" / "pb"
PACKAGES = ("v1", "etcd")
# protoc's Python output imports by the path of the .proto file; in the wheel the modules live below
# raftstate.pb.
IMPORT = re.compile(r"^from raftstate\.(\w+) import", re.MULTILINE)
VERSION_CHECKS = {
    "_pb2.py": (
        r"# Protobuf Python Version: .*\n",
        r"from google\.protobuf import runtime_version .*\n",
        r"_runtime_version\.ValidateProtobufRuntimeVersion\(\n(?: .*\n)+\)\n",
    ),
    "_pb2_grpc.py": (r"(?s)GRPC_GENERATED_VERSION = .*?\n    \)\n",),
    "_pb2.pyi": (),
}
"""What is removed from a file, by the end of its name."""


def _without_version_checks(name: str, text: str) -> str:
    for pattern in VERSION_CHECKS[name[name.rindex("_pb2") :]]:
        text, count = re.subn(pattern, "", text)
        if count != 1:
            sys.exit(f"{name} has {count} matches of {pattern}, not one; update VERSION_CHECKS")
    return text


def generate(target: Path) -> None:
    """Write the generated modules of all .proto files into `target`."""
    protos = sorted(str(path.relative_to(SOURCE)) for path in SOURCE.rglob("*.proto"))
    with tempfile.TemporaryDirectory() as scratch:
        arguments = [
            "protoc",
            f"-I{SOURCE}",
            f"--python_out={scratch}",
            f"--pyi_out={scratch}",
            f"--grpc_python_out={scratch}",
        ]
        if protoc.main([*arguments, *protos]) != 0:
            sys.exit("protoc failed; what it said stands above")
        for package in PACKAGES:
            (target / package).mkdir(parents=True, exist_ok=True)
            (target / package / "__init__.py").write_text("")
            for path in sorted((Path(scratch) / "raftstate" / package).iterdir()):
                text = IMPORT.sub(r"from raftstate.pb.\1 import", path.read_text())
                (target / package / path.name).write_text(_without_version_checks(path.name, text))


def _modules(folder: Path) -> set[str]:
    paths = (path for package in PACKAGES for path in (folder / package).glob("*.py*"))
    return {str(path.relative_to(folder)) for path in paths}


def main() -> None:
    """Run the command line described above."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--check", action="store_true")
    if not parser.parse_args().check:
        generate(TARGET)
        return
    with tempfile.TemporaryDirectory() as scratch:
        generate(Path(scratch))
        fresh, present = _modules(Path(scratch)), _modules(TARGET)
        _, changed, broken = filecmp.cmpfiles(scratch, TARGET, sorted(fresh & present), shallow=False)
        stale = sorted({*changed, *broken, *(fresh ^ present)})
    if stale:
        sys.exit(f"raftstate/pb is stale ({', '.join(stale)}); run `make proto`")


if __name__ == "__main__":
    main()
