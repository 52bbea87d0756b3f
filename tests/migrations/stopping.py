"""Stops a migration halfway."""

from itertools import count

from raftstate.models.base.middleware import MiddlewareStore, send
from tests.models.memory_store import StoppedError


def stopping_after(commits, store):
    """Return a store whose process dies after this many commits."""
    numbers = count()

    async def commit(change, otherwise, timeout):
        if next(numbers) >= commits:
            raise StoppedError
        return await send(store, change, timeout, otherwise)

    return MiddlewareStore(store, commit)
