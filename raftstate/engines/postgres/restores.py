"""Tells a whole store from one that `pg_restore` is dropping or filling.

A restore makes the functions and tables first, then loads the rows, and adds primary keys and triggers last.
So the store answers long before it is safe to write. The catalog shows that, for every version of the schema
and to every role.

A whole store has a sentinel: the oid of the trigger that a restore drops first. No restore brings that oid
back. So a client checks the catalog once, and each write only tests the sentinel, within its own statement.
"""

from __future__ import annotations

HALF_RESTORED = -1
"""Stands for the sentinel of a store that is not whole."""
REFUSAL = "the store is half restored: it lacks primary keys or enabled triggers; let the restore finish"
_KEYED_TABLES = ("meta", "past_epochs", "log", "keys", "leases", "sessions", "pending")
"""A parallel restore may add the triggers early, but it adds a table's primary key only after its rows."""
_FIRES = """tgname in ('run_pending', 'run_pending_last')
    and (tgenabled = 'A' or tgenabled = 'O' and current_setting('session_replication_role') <> 'replica')"""
"""Whether a trigger is ours, and fires in this session. A plain `enable trigger` undoes `enable always`."""


def sentinel_sql(schema: str) -> str:
    """Return a query for a store's sentinel, or `HALF_RESTORED`; 0: there is no store. It needs no rights.

    A restore makes the types before all tables, and drops them afterwards. So a type shows that a restore
    is under way.
    """
    namespace = f"(select oid from pg_namespace where nspname = '{schema}')"
    return f"""
        select coalesce((
            select max(t.oid::int8) filter (where tgname = 'run_pending_last')
            from pg_trigger t join pg_class c on c.oid = tgrelid
            where relnamespace = {namespace} and relname = 'pending' and {_FIRES}
            having count(*) = 2 and {len(_KEYED_TABLES)} = (
                select count(*) from pg_class k join pg_index on indrelid = k.oid
                where k.relnamespace = {namespace} and k.relname in {_KEYED_TABLES} and indisprimary
            )
        ), (
            select {HALF_RESTORED} from pg_type where typnamespace = {namespace} and typname = 'lease_query'
        ), 0)
    """


def has_sentinel_sql(sentinel: int) -> str:
    """Return a condition that fails once a restore has begun to replace the store with this sentinel.

    It takes no lock, has no subquery, which `call` forbids, and sees the catalog as of its evaluation.
    """
    return f"pg_describe_object('pg_trigger'::regclass, '{sentinel}', 0) is not null"


def guarded_select_sql(sentinel: int, call: str, lock: str = "") -> str:
    """Return a query for a call's value. It makes no call, and gives null, if the triggers may not run.

    `lock`: a condition that keeps the triggers from being dropped. If it fails, the value is false.
    """
    table = f"(select tgrelid from pg_trigger where oid = '{sentinel}')"
    is_enabled = f"2 = (select count(*) from pg_trigger where tgrelid = {table} and {_FIRES})"
    locking = f"when not {lock} then false" if lock else ""
    return f"select case {locking} when {has_sentinel_sql(sentinel)} and {is_enabled} then {call} end"
