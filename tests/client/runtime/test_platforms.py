"""The client also runs on Windows, where nodes don't."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

LIKE_WINDOWS = """
import asyncio, ctypes, importlib.abc, os, sys, time, types
import google.protobuf.message, grpc.aio, msgspec, xxhash, zoneinfo  # they know their platforms themselves
asyncio.new_event_loop().close()  # and asyncio learns its own here

UNIX_ONLY = {"fcntl", "grp", "lmdb", "pwd", "resource", "termios", "uvloop"}

class Missing(importlib.abc.MetaPathFinder):
    def find_spec(self, name, path, target=None):
        if name.partition(".")[0] in UNIX_ONLY:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)

for name in UNIX_ONLY & sys.modules.keys():
    del sys.modules[name]
sys.meta_path.insert(0, Missing())
for name in ("fork", "register_at_fork", "geteuid"):
    delattr(os, name)
for name in ("clock_gettime", "CLOCK_REALTIME", "CLOCK_MONOTONIC"):
    delattr(time, name)
ctypes.WinDLL = lambda name: types.SimpleNamespace(
    GetTickCount64=lambda: time.monotonic_ns() // 10**6,
    GetSystemTimeAsFileTime=lambda at: setattr(at._obj, "value", time.time_ns() // 100 + 116444736 * 10**9),
)
sys.platform = "win32"

import raftstate

with raftstate.connect(sys.argv[1]) as store:
    store.put("k", b"v")
    assert store.get("k").value == b"v"
    with store.lease(10) as lease:
        store.put("leased", b"v", lease=lease)
    assert store.get("leased") is None

async def main():
    async with raftstate.connect_async(sys.argv[1]) as store:
        assert (await store.get("k")).value == b"v"

asyncio.run(main())
from raftstate.models import *
"""


async def test_a_program_on_windows_can_use_a_cluster(node):
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[3])}
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-c", LIKE_WINDOWS, node.url, env=environment, stderr=asyncio.subprocess.PIPE
    )
    _, said = await program.communicate()
    assert (program.returncode, said.decode()) == (0, "")
