"""Making and upgrading the schema."""

from __future__ import annotations

import asyncio
import hashlib
import re

import pytest

import raftstate
from raftstate.engines.postgres import schema as schemas
from tests.support.postgres_server import ON_POSTGRES, PostgresServer, marked

DIGESTS = {1: "9ee2fc3463f14890"}
"""Of the SQL of each version, without comments."""


def test_changed_sql_is_a_new_version() -> None:
    """A database keeps its functions until an upgrade replaces them; see `schema.UPGRADES`."""
    names = sorted({name for names in schemas.UPGRADES for name in names})
    sql = "".join(re.sub(r"--.*|\s", "", schemas.sql_of(name, "s")) for name in names)
    assert hashlib.sha256(sql.encode()).hexdigest()[:16] == DIGESTS[len(schemas.UPGRADES)]


async def test_many_clients_start_at_once_on_an_empty_database(url: str) -> None:
    async def start(number: int) -> int:
        async with raftstate.connect_async(url, timeout=60) as store:
            return (await store.put(f"{number}", b"")).revision

    assert sorted(await asyncio.gather(*map(start, range(8)))) == list(range(2, 10))


@marked(ON_POSTGRES)
def test_a_role_needs_only_a_schema_of_its_own(postgres: PostgresServer) -> None:
    postgres.sql("create schema given authorization app", admin=True)  # in a database that it doesn't own
    with raftstate.connect(postgres.database_url.removesuffix("app") + "postgres?schema=given") as store:
        assert store.put("a", b"", timeout=60).revision == 2


@marked(ON_POSTGRES)
def test_an_upgrade_runs_once_and_keeps_data_and_running_clients(
    postgres: PostgresServer, url: str, schema: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sql_of, upgrades = schemas.sql_of, schemas.UPGRADES
    with raftstate.connect(url, timeout=60) as running:
        running.put("a", b"old")
        with monkeypatch.context() as newer:
            newer.setattr(
                schemas, "UPGRADES", (*upgrades, ("more", "reads", "commands", "writes", "joining"))
            )
            more = f"alter table {schema}.meta add column more int default 7"
            newer.setattr(schemas, "sql_of", lambda name, its: more if name == "more" else sql_of(name, its))
            for _ in range(2):
                with raftstate.connect(url, timeout=60) as store:
                    assert store.get("a").value == b"old"
        assert postgres.sql(f"select version, more from {schema}.meta") == [(len(upgrades) + 1, 7)]
        assert running.put("a", b"new").revision == 3
    with (
        raftstate.connect(url, timeout=60) as older,
        pytest.raises(raftstate.FailedPreconditionError, match="upgrade this program"),
    ):
        older.get("a")
