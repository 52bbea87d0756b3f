"""Works on the directory of a stopped node: checks, and recovery after losing a majority.

May live here: work that needs the store and the machine, but no node. Only `cli` imports it.
"""
