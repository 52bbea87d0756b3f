"""Has another release back up a node, and stores the node's folder with the backup:

    python -m tests.compat.make_backups NAME CHECKOUT

Nodes of 9e859e1d were backed up. Never replace a sample.

    name             backed up by
    keys-in-parts    316fe7e
    no-mark          99c2b6cc
    no-birth         708c6cac
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from raftstate.protocol.wrapped_keys import PREFIX
from tests.admin.backup.sites import serving

ANN, BOB = PREFIX + b"ann", PREFIX + b"bob"


def main(name: str, checkout: str) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch, name)
        with serving(folder / "store") as (store, address):
            if name == "keys-in-parts":
                store.put_many([(ANN, b"ann's key"), (BOB, b"bob's key")])
            for key in "first", "second":
                store.put(key, b"")
                command = [
                    sys.executable,
                    "-m",
                    "raftstate.cli",
                    "backup",
                    folder / "backup",
                    "--url",
                    address,
                ]
                subprocess.run(command, check=True, cwd=checkout, env=os.environ | {"PYTHONPATH": checkout})
        target = Path(__file__).absolute().with_name("backups") / f"{name}.tar.xz"
        archive = ["tar", "--sparse", "--owner=0", "--group=0", "--numeric-owner", "-C", scratch]
        subprocess.run([*archive, "-I", "xz -9e", "-cf", target, name], check=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
