"""Works on the directory of a stopped node: checks, and recovery. `sqlite_file` recovers a SQLite store.

May live here: work that needs `server.storage` and `server.machine`, but no node. Only `cli` imports it.
"""
