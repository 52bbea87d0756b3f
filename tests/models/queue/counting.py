"""Counts a program's requests."""

from raftstate.models.base.middleware import MiddlewareStore, send


class Counting(MiddlewareStore):
    """Counts one program's reads, writes and new watches. `open`: how many have no answer yet."""

    def __init__(self, store):
        super().__init__(
            store, lambda change, other, timeout: self._count(send(store, change, timeout, other))
        )
        self.requests = self.open = self.watches = 0

    async def _count(self, request):
        self.requests += 1
        self.open += 1
        try:
            return await request
        finally:
            self.open -= 1

    async def get(self, *arguments, **named):
        return await self._count(self.inner.get(*arguments, **named))

    async def get_many(self, keys, **named):
        return await self._count(self.inner.get_many(keys, **named)) if keys else []

    async def range(self, *arguments, **named):
        return await self._count(self.inner.range(*arguments, **named))

    def watch(self, *arguments, **named):
        self.requests += 1
        self.watches += 1
        return self.inner.watch(*arguments, **named)
