"""A secondary index over workflows or LangGraph threads, for listing them by time, owner or outcome.

In this package, an *object* is one workflow or thread. It has all its rows under one key prefix, and one
*entry* in the index. Only `trust` serves the lists of other models.
"""
