"""Writes the sample of a version of PostgreSQL's schema, with the raftstate that is on the path:

    python tests/compat/make_postgres.py postgresql://app@127.0.0.1/app VERSION

The database must have no schema `compat_sample`, and `pg_dump` must be on PATH. Never replace a sample.

    version   1          2          3          4          5          6
    made by   ef8d5cf5   99c2b6cc   434de23a   708c6cac   9e859e1d   caa44ee4
"""

from __future__ import annotations

import lzma
import os
import re
import subprocess
import sys
from pathlib import Path

import raftstate

SCHEMA = "compat_sample"
LEASE = (1 << 64) - 2


def sample(version: int) -> Path:
    return Path(__file__).with_name("postgres") / f"version-{version}.sql.xz"


def fill(url: str) -> None:
    """Fill a store, and end the process while it holds a lock."""
    store = raftstate.connect(url, timeout=60)
    store.put("a", b"1")
    store.put("deleted", b"\xff\x00")
    store.lease(86_400, id=LEASE).grant()
    store.put("a", b"2" * 9_000, lease=LEASE)
    store.delete("deleted")
    store.workflow("w").checkpoint({"step": 1})
    queue = store.queue("q")
    queue.add(id="asks")
    queue.work(lambda job: [job.step("charge", lambda: "before"), job.receive("go")], until_empty=True)
    queue.add(id="ready")
    store.lock("held", ttl=3_600).acquire()
    os._exit(0)


def main(database: str, version: int) -> None:
    import psycopg

    subprocess.run([sys.executable, "-P", __file__, "--fill", f"{database}?schema={SCHEMA}"], check=True)
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute(f"update {SCHEMA}.meta set retention = '1000 years'")
        command = ["pg_dump", f"--schema={SCHEMA}", "--no-owner", "--inserts", database]
        dump = subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout
        connection.execute(f"drop schema {SCHEMA} cascade")
    with sample(version).open("xb") as file:
        file.write(lzma.compress(re.sub(rb"(?m)^\\.*\n", b"", dump)))  # only psql knows such lines


if __name__ == "__main__":
    if sys.argv[1] == "--fill":
        fill(sys.argv[2])
    else:
        main(sys.argv[1], int(sys.argv[2]))
