"""Brings a schema in PostgreSQL to the newest version. A new store is upgraded from version 0.

The upgrade is one statement, so a kill leaves it done or undone. A client runs it when it connects, and again
after a dump was restored. `postgres.sql` finds the installed version, and then runs each of the engine's
files that has changed since.

    version   1       2       3       4       5       6
    since     0.2.0   0.3.0   0.4.0   0.5.0   0.8.0   0.9.0
"""

from __future__ import annotations

from collections.abc import Callable
from importlib.resources import files

FILES = {"tables": 1, "cuts": 4, "reads": 5, "commands": 6, "writes": 5, "joining": 3, "triggers": 1}
"""The files of `engines/postgres/sql/` in their order, each with the version that last changed it.

To change tables, add a file. To change functions, edit their file, and give it the next version.
"""
VERSION = max(FILES.values())
OLDEST_CLIENT = 1
"""A client that knows only a lower version refuses the schema. It is stored as `meta.version`."""

_AFTER = {
    "cuts": """
-- Roles that were granted the tables of version 3 or lower must keep working.
declare
    given record;
begin
    for given in
        select privilege_type, case grantee when 0 then 'public' else grantee::regrole::text end as role_name
        from pg_class, aclexplode(relacl) where oid = 'raftstate.leases'::regclass
    loop
        execute 'grant ' || given.privilege_type || ' on raftstate.cuts to ' || given.role_name;
    end loop;
end;
"""
}
"""What runs after a file."""


def upgrade_sql(schema: str, sql_of: Callable[[str], str]) -> str:
    """Return the statement for a schema, with `raftstate.` before its objects. `sql_of` reads a file."""
    parts = (
        f"if installed < {version} then\n{sql_of(name)}{_AFTER.get(name, '')}end if;"
        for name, version in FILES.items()
    )
    frame = files("raftstate.migrations").joinpath("postgres.sql").read_text("utf-8")
    return frame.format(schema=schema, files="\n\n".join(parts), version=VERSION, oldest_client=OLDEST_CLIENT)
