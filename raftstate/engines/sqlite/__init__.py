"""Keeps a store in one SQLite file: `raftstate.connect("sqlite:///state.db")`.

The client library is unchanged. This package answers its messages within the same process:

    schema      the tables, and their version
    connection  opens the file, unless it is on a network file system; errors; forks
    pins        keeps the file in use although this process reads it
    wal         notices a WAL whose damage has cut off commits
    overwrites  notices a file that was overwritten in place
    litestream  refuses writes that are unsafe beside it
    lock        the writers' lock
    snapshot    reads keys, ranges and changes, and verifies their checksums
    hidden_keys notices keys that damage hides from reads
    commands    the state machine
    cleanup     ends leases, deletes old history, and cleans the file after an erase
    rewrite     keeps leases alive while an erase rewrites the file
    writer      the thread that commits for all clients of a process
    database    one client's reads and writes
    writes      the stream of writes
    watches     the stream of watches
    transport   dispatches the client's methods

To the client, the file looks like one node that always leads.
"""

from __future__ import annotations

from raftstate.engines.sqlite.transport import SqliteStore

__all__ = ["SqliteStore"]
