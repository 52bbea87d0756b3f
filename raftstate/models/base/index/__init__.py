"""A secondary index over workflows or LangGraph threads, for listing them by time, owner or outcome.

Each workflow or thread has all its rows under one key prefix, and one entry in the index. Only `trust` serves
the lists of other models.
"""
