"""Takes the census of another process, through a Unix socket.

`python -m chaos.years.probe FOLDER NAME WORD...` runs `raftstate WORD...` in a process that answers at
FOLDER/NAME. A node's NAME is `node`, and stands for the name of its own folder.
"""

from __future__ import annotations

import asyncio
import json
import socket
import sys
import threading
from pathlib import Path

from chaos.years import small
from chaos.years.census import take_census

NODE = "node"


def command(folder: Path, name: str) -> list[str]:
    """Return the words that stand for `raftstate` in a command line."""
    return [sys.executable, "-m", "chaos.years.probe", str(folder), name]


def answer_at(path: Path) -> None:
    """Answer each connection to a socket with this process's census, from now on."""
    path.unlink(missing_ok=True)
    server = socket.socket(socket.AF_UNIX)
    server.bind(str(path))
    server.listen()

    def serve() -> None:
        while True:
            with server.accept()[0] as connection:
                connection.sendall(json.dumps(take_census()).encode())

    threading.Thread(target=serve, name="census", daemon=True).start()


async def ask(path: Path) -> dict[str, int]:
    """Return the census of the process at a socket. Raises `OSError` if that has ended."""
    reader, writer = await asyncio.open_unix_connection(path)
    try:
        answer = await reader.read()
    finally:
        writer.close()
    if not answer:
        raise ConnectionError(f"{path.name} gave no census; see its log")
    return json.loads(answer)


def _main(folder: str, name: str, *words: str) -> None:
    from raftstate.cli import main

    small.shrink_caches(only=("raftstate.server.", "raftstate._util.") if name == NODE else ("",))
    if name == NODE:
        name = Path(words[words.index("--config") + 1]).parent.name
    answer_at(Path(folder, name))
    sys.argv[1:] = words
    main()


if __name__ == "__main__":
    _main(*sys.argv[1:])
