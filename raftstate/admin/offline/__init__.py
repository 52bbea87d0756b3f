"""Works on the directory of a stopped node: checks, and recovery after losing a majority.

May live here: work that needs `server.storage` and `server.machine`, but no node. Only `cli` imports it.
"""
