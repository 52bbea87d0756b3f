"""A store in PostgreSQL is upgraded from each earlier schema while a program of that release runs."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

import raftstate
from chaos.live.released import released_command
from raftstate.engines.postgres import schema as schemas
from tests.support.commands import Run
from tests.support.postgres_server import ON_POSTGRES, PostgresServer

psycopg = pytest.importorskip("psycopg")
pytestmark = [*ON_POSTGRES, pytest.mark.processes]

PROGRAM = """
import select, sys, psycopg, raftstate

url, runs, version = input(), [], 0
with raftstate.connect(url, timeout=60) as store:
    store.queue("q").set_limits(limit=100)  # otherwise its open transaction loses to a first job with a key
with raftstate.connect(url, timeout=60) as store, store.queue("q").worker(lambda job: runs.append(job.data)):
    with psycopg.connect(url.partition("?")[0]) as app:  # this transaction stays open during the upgrade
        job = store.together(lambda t: t.queue("q").add("open"), connection=app)
        print(raftstate.__file__, flush=True)
        while not select.select([sys.stdin], [], [], 0.01)[0]:
            store.put("count", b"")
            version += 1
            assert store.get("count").version == version
    job.result(timeout=60)
    with raftstate.connect(url, timeout=60) as anew:
        anew.queue("q").add("anew").result(timeout=60)
print(*runs, sep=", ")
"""
LOCKING = """
import contextlib, os, raftstate

store = raftstate.connect(input(), timeout=60)
while True:
    with contextlib.suppress(raftstate.LockLostError):  # a busy machine can outlast this short lease
        store.lock("a", ttl=3).acquire()
        os._exit(0)
"""


def python_of(commit: str, folder: Path) -> list[str]:
    """Return the command that runs its next argument with a release."""
    try:
        env, path, python, *_ = released_command(folder / "released", commit)
    except raftstate.FailedPreconditionError as error:
        pytest.skip(error.message)  # a copy without the git history
    return [env, path, python, "-P", "-c"]


@pytest.mark.parametrize(
    ("commit", "version"), [("ef8d5cf5", 1), ("99c2b6cc", 2), ("434de23a", 3), ("708c6cac", 4)]
)
def test_the_release_works_before_during_and_after_the_upgrade(
    run: Run, postgres: PostgresServer, tmp_path: Path, commit: str, version: int
) -> None:
    command = [*python_of(commit, tmp_path), PROGRAM]
    url = postgres.new_url()
    schema = url.rpartition("=")[2]

    def add(url: str, data: str) -> int:
        """Have the release's worker run a job. Return the schema's version."""
        with (
            raftstate.connect(url, timeout=60) as store,
            psycopg.connect(url.partition("?")[0], autocommit=True) as app,
        ):
            store.together(lambda t: t.queue("q").add(data, key="k"), connection=app).result(timeout=60)
            with app.transaction():
                store.together(lambda t: t.get("only read"), connection=app)
            return schemas.version_of(app, schema)

    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as released:
        try:
            print(url, file=released.stdin, flush=True)
            assert released.stdout.readline().startswith(str(tmp_path))
            assert b"it has version %d of" % version in run("doctor", "--url", url, "--json").out
            of_guest = url.replace("//app:", f"//{postgres.new_role(schema)}:")
            if version == 1:
                with (
                    raftstate.connect(of_guest, timeout=60) as store,
                    pytest.raises(raftstate.PermissionDeniedError, match="UPDATE on the sequence"),
                ):
                    store.queue("q").add("refused")
                postgres.sql(f"grant update on {schema}.flush to {schema}")
            assert add(of_guest, "guest") == version  # neither a look nor this role upgrades it
            with psycopg.connect(postgres.database_url) as dump:  # pg_dump holds these locks
                dump.execute(f"lock {schema}.leases, {schema}.log, {schema}.meta in access share mode")
                assert add(url, "owner") == schemas.VERSION
            with raftstate.connect(of_guest, timeout=60) as store, store.lock("a"):
                pass  # the grants of the earlier version are enough
            assert released.communicate(timeout=120)[0] == "guest, owner, open, anew\n"
        finally:
            released.kill()
    assert released.returncode == 0


@pytest.mark.parametrize("commit", ["ef8d5cf5", "99c2b6cc", "434de23a", "23b75639", "445a29ab", "708c6cac"])
def test_a_release_gets_a_dead_holders_lock_after_the_clock_was_set_back(
    postgres: PostgresServer, tmp_path: Path, commit: str
) -> None:
    url = postgres.new_url()
    with raftstate.connect(url, timeout=60) as store:
        store.get("a")
    command = [*python_of(commit, tmp_path), LOCKING]
    subprocess.run(command, input=url, text=True, check=True, timeout=60)
    postgres.sql(f"update {url.rpartition('=')[2]}.leases set due = due + interval '2 hours'")
    subprocess.run(command, input=url, text=True, check=True, timeout=60)
