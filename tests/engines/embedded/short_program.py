"""A program with a folder, for `test_shortages`. It runs the steps that arrive on its standard input.

That is a socket, so that no injected error hits it.
"""

from __future__ import annotations

import ctypes
import itertools
import socket
import sys
import traceback

import raftstate
from raftstate.server.app import process
from raftstate.server.node.files import checkpoints

PR_SET_PTRACER = 0x59616D61


def main(url: str) -> None:
    ctypes.CDLL(None).prctl(PR_SET_PTRACER, ctypes.c_long(-1), 0, 0, 0)  # strace is a sibling
    checkpoints.CHECKPOINT_NS = 20_000_000
    process.RESTART_S_MIN = 0.01
    numbers = itertools.count()
    with socket.socket(fileno=0) as test:
        while step := test.recv(100).decode():
            answer = "ok"
            try:
                if step == "open":
                    store = raftstate.connect(url, timeout=30)
                elif step == "put":
                    key = f"k{next(numbers)}"
                    store.put(key, bytes(20_000))
                    answer = f"ok {key}"
                elif step == "read":
                    list(store.scan(prefix="k"))
                else:
                    store.close()
            except Exception as error:  # noqa: BLE001 - the test judges it
                answer = f"{type(error).__name__} {error}"
                traceback.print_exc()
            test.send(answer.encode())


if __name__ == "__main__":
    main(sys.argv[1])
