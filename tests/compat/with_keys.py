"""Creates and reads a release's stored files with wrapped keys. Run it in a checkout of that release:

    .venv/bin/python -m tests.compat.with_keys tests/compat/COMMIT

It writes these files into that folder:

    keys.tar.xz    an embedded store with erased values in its state, and erases in its log, whose process was
                   killed; and a backup of it, with a key file
    keys.json      what the release itself reads from a copy of each
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import raftstate
from raftstate.protocol.wrapped_keys import PREFIX, REQUIRED
from tests.compat import held, offer, runs


def main() -> None:
    """Run as the module's docstring describes."""
    if sys.argv[1] == "--until-killed":
        with raftstate.connect(sys.argv[2], keys=False) as client:
            fill(client, b"killed")
            os.kill(os.getpid(), signal.SIGKILL)
    target = Path(sys.argv[1]).absolute()
    target.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        make(Path(scratch) / "keys")
        archive = ["tar", "--sparse", "--owner=0", "--group=0", "--numeric-owner", "-C", scratch]
        subprocess.run([*archive, "-I", "xz -9e", "-cf", target / "keys.tar.xz", "keys"], check=True)
        (target / "keys.json").write_text(offer.as_text(read(target, Path(scratch) / "copy")) + "\n")


def make(folder: Path) -> None:
    """Fill a store and back it up, twice. Then write more in a process that is killed."""
    url = f"embedded:{folder / 'store'}"
    for round in (b"base", b"changes"):
        with raftstate.connect(url, keys=False) as client:
            fill(client, round)
        subprocess.run([*runs.COMMAND, "backup", folder / "backup", "--url", url], check=True)
    ended = subprocess.run([sys.executable, "-m", __spec__.name, "--until-killed", url], check=False)
    assert ended.returncode == -signal.SIGKILL, ended


def fill(client: raftstate.Client, round: bytes) -> None:
    """Write under three keys. Erase one, delete one, and keep one."""
    required = client.put(REQUIRED, b"")
    if round == b"base":
        client.compact(required.revision)
    erased, deleted, kept = keys = [PREFIX + round + b"/%d" % number for number in range(3)]
    for key in keys:
        for version in range(17):  # beyond a milestone
            client.put(key, b"wrapped %d" % version)
        client.put(b"words/" + key.removeprefix(PREFIX), b"sealed", needs=key)
    client.erase(erased, keep_other_history=True)
    client.txn().then(raftstate.Delete(deleted), raftstate.Put(b"gone/" + round, b"", needs=kept)).commit()
    client.put("last", round, needs=kept)


def read(release: Path, scratch: Path) -> dict[str, Any]:
    """Return the contents of the stored store, and of a restore of its backup."""
    folder = held.unpack(release / "keys.tar.xz", scratch)
    with raftstate.connect(held.with_history(folder / "store"), keys=False, timeout=30) as client:
        store = held.read(client)
    restore = [*runs.COMMAND, "restore", folder / "backup", folder / "restored", "--port", "0"]
    subprocess.run(restore, stdout=subprocess.DEVNULL, check=True)
    with raftstate.connect(f"embedded:{folder / 'restored'}", keys=False, timeout=30) as client:
        return {"store": store, "backup": held.pairs(client)}


if __name__ == "__main__":
    main()
