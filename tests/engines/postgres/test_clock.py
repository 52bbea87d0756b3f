"""The server's clock is set back, or was ahead for a while."""

from __future__ import annotations

import asyncio
import time

import pytest

import raftstate
from tests.support.postgres_server import ON_POSTGRES, PostgresServer

pytestmark = ON_POSTGRES


def move_clock(postgres: PostgresServer, schema: str, by: str) -> None:
    """Move all stored times in the other direction. The store can't tell the difference."""
    columns = "leases.due", "log.at", "meta.swept_at", "sessions.used_at", "cuts.old_due", "cuts.new_due"
    pairs = (each.split(".") for each in columns)
    postgres.sql(
        f"select pg_advisory_xact_lock('{schema}.log'::regclass::int, each) from generate_series(0, 1) each;"
        + "".join(f"update {schema}.{table} set {name} = {name} - interval '{by}';" for table, name in pairs)
    )


async def put_leased(store: raftstate.AsyncClient, id: int, ttl: float) -> None:
    await store.lease(ttl, id=id).grant()
    await store.put(f"{id}", b"", lease=id)


async def test_a_watch_alone_ends_a_lease_after_the_clock_was_set_back(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient
) -> None:
    await put_leased(store, 1, 86_400)  # the last one that is due does not look wrong
    postgres.sql(f"update {schema}.leases set due = due - interval '3 hours'")
    await put_leased(store, 2, 2)
    async with store.watch("2", kinds="delete", start_revision=1) as watch:
        move_clock(postgres, schema, "-2 hours")
        assert (await watch.next(30)).key == b"2"
    assert postgres.sql(f"select id, due < now() + interval '23 hours' from {schema}.leases") == [(1, True)]
    assert postgres.sql(f"table {schema}.cuts") == []


async def test_reads_cut_all_leases_and_each_keeps_its_whole_time_to_live(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient
) -> None:
    await put_leased(store, 1, 600)
    postgres.sql(f"insert into {schema}.leases select generate_series(2, 2500), 600000, now() + '500 s'")
    move_clock(postgres, schema, "-1 year")
    [(before,)] = postgres.sql("select now()")
    for _ in range(3):
        assert await store.get("1") is not None
    counting = f"select count(*) from {schema}.leases where due - interval '600 s' between %s and now()"
    assert postgres.sql(counting, before) == [(2_500,)]
    move_clock(postgres, schema, "601 s")
    assert await store.get("1") is None


@pytest.mark.parametrize("steps", [1, 2])
async def test_a_clock_that_is_behind_for_a_moment_ends_no_lease(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient, steps: int
) -> None:
    await put_leased(store, 1, 600)
    before = postgres.sql(f"select due from {schema}.leases")
    for _ in range(steps):
        move_clock(postgres, schema, "-2 hours")
        await store.put("other", b"")
    move_clock(postgres, schema, f"{2 * steps} hours")
    assert await store.get("1") is not None
    assert postgres.sql(f"select due from {schema}.leases") == before
    move_clock(postgres, schema, "601 s")
    assert await store.get("1") is None


async def test_a_lease_of_over_a_day_keeps_its_end_through_restarts_and_a_wrong_clock(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient
) -> None:
    async def days_left_after_restart(clock_step: str) -> list[float]:
        move_clock(postgres, schema, clock_step)
        postgres.sql(f"update {schema}.meta set signature = ''; delete from {schema}.cuts")
        return [round(lease.remaining_s / 86_400, 1) for lease in await store.leases()]

    await put_leased(store, 1, 86_400)
    await put_leased(store, 2, 30 * 86_400)
    await days_left_after_restart("-100 days")
    assert await days_left_after_restart("107 days") == [1, 23]
    assert await days_left_after_restart("28 days") == [1, 0]  # its holder has a minute to renew it
    move_clock(postgres, schema, "61 s")
    assert await store.get("2") is None


async def test_a_role_that_may_only_read_goes_on_after_the_clock_was_set_back(
    postgres: PostgresServer, url: str, schema: str, store: raftstate.AsyncClient
) -> None:
    await put_leased(store, 1, 600)
    role = postgres.new_role(schema)
    postgres.sql(f"revoke insert, update, delete on all tables in schema {schema} from {role}")
    move_clock(postgres, schema, "-2 hours")
    async with raftstate.connect_async(url.replace("//app:", f"//{role}:"), timeout=60) as reader:
        assert await reader.get("1") is not None


async def test_history_and_sessions_of_a_clock_that_was_ahead_are_kept_for_the_usual_time(
    postgres: PostgresServer, schema: str, store: raftstate.AsyncClient
) -> None:
    await asyncio.gather(*(store.put("a", b"") for _ in range(20)))
    postgres.sql(f"insert into {schema}.sessions (id) values (7)")  # its client has died
    move_clock(postgres, schema, "-1 year")
    first = (await store.put("a", b"first")).revision
    assert (await store.revision_at(time.time())).revision == first
    move_clock(postgres, schema, "9 min")
    await store.put("a", b"")
    assert (await store.get("a", revision=2)).version == 1
    assert postgres.sql(f"select id from {schema}.sessions where id = 7") == [(7,)]
    move_clock(postgres, schema, "52 min")
    await store.put("a", b"")
    assert postgres.sql(f"select min(id) >> 24 from {schema}.log where key = 'a'") == [(first,)]
    assert postgres.sql(f"select id from {schema}.sessions where id = 7") == []
