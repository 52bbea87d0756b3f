"""schema: prints the SQL of a store in PostgreSQL."""

from __future__ import annotations

import click

from raftstate.client.connection.postgres_url import SCHEMA_DEFAULT, check_schema
from raftstate.engines.postgres.schema import script


def schema(name: str = SCHEMA_DEFAULT) -> None:
    """Print the SQL that makes or upgrades a store in PostgreSQL, for migrations under another role.

    It is one statement, which changes nothing if the store is up to date. This command connects to nothing.

    Args:
        name: The schema's name, as in ?schema=NAME.
    """
    check_schema(name, "--name")
    click.echo(script(name), nl=False)
