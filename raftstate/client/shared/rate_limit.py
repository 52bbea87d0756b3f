"""Rate limits: a token bucket under one key.

The key holds JSON: `{"tokens": 597.5, "at_ms": 1767225600000}`, the tokens that were left at that time. A
missing key is a full bucket, so the key may expire once the bucket has filled again.

All clients go by the store's clock, which is that of most nodes. And `at_ms` never goes back. So even if a
clock is ahead, no time is credited twice. The bucket then gets no tokens until the others have caught up, or
until its key has expired, which a lease decides, and no time of day.
"""

from __future__ import annotations

import math
from datetime import timedelta
from typing import Annotated

import msgspec

import raftstate
from raftstate._util.sync_wrapper import SyncWrapper, blocking, repr_of_async
from raftstate.client.shared.writer import Edited, change
from raftstate.errors import InvalidArgumentError
from raftstate.protocol import limits
from raftstate.protocol.limits import Key
from raftstate.protocol.types import Timeout

LIMIT_MAX = 10**12
"""A float still holds a thousandth of a token beside so many."""
PER_S_MIN = 0.001
PER_S_MAX = 366 * 86_400
_SPARE_S = 1
"""The key outlives the filling of its bucket by this much. An etcd tells its time only in seconds."""


class RateLimitResult(msgspec.Struct, frozen=True):
    """The answer of a rate limit. It is true if the tokens were taken.

    `remaining`: the whole tokens that are left. `retry_after`: the seconds until there are enough, unless
    others take them first; 0 if they were taken.
    """

    allowed: bool
    remaining: int
    retry_after: float

    def __bool__(self) -> bool:
        return self.allowed


class _Bucket(msgspec.Struct, forbid_unknown_fields=True):
    tokens: Annotated[float, msgspec.Meta(ge=0)]
    at_ms: int


class AsyncRateLimit:
    """A rate limit that many programs share. `AsyncClient.rate_limit` makes it.

        if not await store.rate_limit("rate/acme", 600, per=60).take():
            return "too many requests"

    It is a bucket of `limit` tokens, which fills evenly in `per` seconds. So in any `t` seconds it gives out
    at most `limit + t * limit / per` tokens. Its key expires once the bucket is full again.
    """

    def __init__(self, client: raftstate.AsyncClient, key: Key, limit: int, per: float | timedelta) -> None:
        self._client = client
        self._key = limits.encode_key(key)
        self._limit = limits.check_count(limit, "limit", 1, LIMIT_MAX)
        per_s = limits.as_seconds(per)
        if (
            not isinstance(per_s, int | float)
            or isinstance(per_s, bool)
            or not PER_S_MIN <= per_s <= PER_S_MAX
        ):
            raise InvalidArgumentError(
                f"per must be a number of seconds from {PER_S_MIN} to {PER_S_MAX} (a year), got {per!r:.80}",
                field="per",
            )
        self._per_s = float(per_s)

    def __repr__(self) -> str:
        return f"<AsyncRateLimit {self._key!r} {self._limit} per {self._per_s:g} s>"

    async def take(self, cost: int = 1, *, timeout: Timeout = None) -> RateLimitResult:
        """Take tokens if there are enough, and otherwise none. This doesn't wait for tokens.

        Concurrent calls of one client share a write. A refusal writes nothing.

        Args:
            cost: how many, from 0 to `limit`.
            timeout: seconds for the whole call; None: the client's.

        Raises:
            InvalidArgumentError: the cost is above the limit, or the key holds something else than a bucket.
            IndefiniteError: the write was sent, and the tokens may have been taken.
            RaftstateError: otherwise as `AsyncClient.put`.
        """
        cost = limits.check_count(cost, "cost", 0, self._limit)
        client = self._client
        ttl_s = self._per_s + _SPARE_S
        per_ms = 1_000 * self._per_s

        def edit(value: bytes | None) -> Edited[RateLimitResult]:
            now_ms = client._clocks.store_ms()
            bucket = self._bucket_in(value) if value is not None else _Bucket(self._limit, now_ms)
            at_ms = max(now_ms, bucket.at_ms)
            tokens = min(self._limit, bucket.tokens + (at_ms - bucket.at_ms) * self._limit / per_ms)
            # The time decides, and not the rounded tokens. So `retry_after` is always enough.
            ready_ms = bucket.at_ms + math.ceil(max(0, cost - bucket.tokens) * per_ms / self._limit)
            if at_ms < ready_ms:
                return None, RateLimitResult(False, int(tokens), min((ready_ms - now_ms) / 1_000, ttl_s))
            left = _Bucket(max(0.0, tokens - cost), at_ms)
            return msgspec.json.encode(left) if cost else None, RateLimitResult(True, int(left.tokens), 0.0)

        left_s = await client._follow_clock(timeout)
        return await change(client, self._key, edit, left_s, ttl_s=ttl_s)

    async def delete(self, *, timeout: Timeout = None) -> bool:
        """Delete the key, so that the bucket is full. Return whether the key existed."""
        return bool((await self._client.delete(self._key, timeout=timeout)).deleted)

    def _bucket_in(self, value: bytes) -> _Bucket:
        try:
            return msgspec.json.decode(value, type=_Bucket)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise InvalidArgumentError(
                f"the key {self._key!r:.200} is no rate limit: {error}. Use another key, or delete it",
                field="key",
            ) from None


class RateLimit(SyncWrapper[AsyncRateLimit]):
    """A rate limit for threads; see `AsyncRateLimit`. `Client.rate_limit` makes it."""

    __repr__ = repr_of_async
    take = blocking(AsyncRateLimit.take)
    delete = blocking(AsyncRateLimit.delete)
