"""Generates code from the published .proto files, and runs Python with it."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
PROGRAM = Path(__file__).with_name("program.py")


async def run(*arguments: str, stubs: Path) -> str:
    """Run Python with `stubs` as the first place to import from; return what it printed."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *arguments,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": str(stubs)},
    )
    out, err = await process.communicate()
    assert process.returncode == 0, err.decode()
    return out.decode()


async def generate(target: Path) -> None:
    protos = sorted(str(path) for path in (ROOT / "proto" / "raftstate" / "v1").glob("*.proto"))
    options = (f"-I{ROOT / 'proto'}", f"--python_out={target}", f"--grpc_python_out={target}")
    await run("-m", "grpc_tools.protoc", *options, *protos, stubs=target)
    # This lets the generated package hide the installed one of the same name, and is needed only for that.
    (target / "raftstate" / "__init__.py").touch()
