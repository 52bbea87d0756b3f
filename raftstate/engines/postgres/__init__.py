"""Keeps a store in PostgreSQL: `raftstate.connect("postgresql://app@db/app")`.

The client library is unchanged. This package answers its messages with calls of functions in the database:

    database    a store's address, and what a client has seen of it
    login       libpq's options, and the choice of a host
    statements  blocking statements with a time limit
    schema      makes and upgrades the tables and functions in `sql/`
    restores    tells a whole store from a half-restored one
    connection  one connection on an event loop; errors
    stalls      notices writes that will never be answered, and readers that are paused
    messages    converts requests to JSON, and replies back
    transport   dispatches the client's methods
    reads       gets and ranges, many in one call
    writes      the stream of writes
    watches     the stream of watches
    joining     writes that commit with an application's own transaction

To the client, the database looks like one node that always leads. psycopg is imported when a URL asks for it.
"""

from __future__ import annotations

from raftstate.engines.postgres.transport import PostgresStore

__all__ = ["PostgresStore"]
