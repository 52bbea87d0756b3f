"""An in-memory copy of all pairs under a prefix that knows its own maximum age.

A mirror scans the prefix at one revision and watches it from there. To measure its age, it regularly asks for
the store's latest revision with a linearizable read. Once the copy has reached that revision, it includes
every write acknowledged before the question. So its age is at most the time since the question, measured by
this machine's clock alone, whichever nodes answered. One client's mirrors share these questions (`checks`).

The events of one revision may come in several messages. So the mirror holds them back until the watch has
passed their revision, and asks the node for its progress if that has not come with them.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from datetime import timedelta
from functools import partial
from typing import Self

import raftstate
from raftstate._util.logs import get_logger
from raftstate._util.sync_wrapper import AsyncClosing, UntilClosed, blocking, direct, repr_of_async
from raftstate._util.tasks import Tasks
from raftstate.client.connection.backoff import backoff_s
from raftstate.client.scan import Pages
from raftstate.client.watch.checks import now_ns as now_ns
from raftstate.client.watch.inbox import WatchEvent
from raftstate.client.watch.pairs import MirrorSnapshot, Pairs, Values
from raftstate.client.watch.watch import AsyncWatch, progress_pause_s
from raftstate.errors import (
    ClosedError,
    DeadlineError,
    FailedPreconditionError,
    OutOfRangeError,
    RaftstateError,
    WaitTimeoutError,
    WrongClusterError,
)
from raftstate.protocol import limits
from raftstate.protocol.limits import Key
from raftstate.protocol.types import Timeout
from raftstate.protocol.waiting import confirming, wait_for_event

PERIOD_S = 0.1
"""The default time between two questions for the latest revision."""
PERIODS = 4
"""At least this many questions fit into `max_lag_ms`, so that one slow answer does not make reads fail."""
DRIFT = 1.12
"""Safety factor for the local clock: while it is being adjusted, it may run up to 8 % slow."""

log = get_logger("raftstate.client")


class AsyncMirror(AsyncClosing, Mapping[Key, bytes]):
    """The values under a prefix, held in memory: `mirror["x"]` is the value of the key `prefix + "x"`.

        async with store.mirror(prefix="config/") as config:
            limit = config["limit"]

    `AsyncClient.mirror` makes it. Entering `async with` waits until all pairs are copied. From then on the
    copy follows the store, even when nodes fail. Reads are local and never wait. Iterating gives the keys as
    bytes, without the prefix. All changes of a transaction become visible at once. Two reads may see two
    revisions, so take a `snapshot` to read values that belong together.

    With `max_lag_ms`, reads raise `DeadlineError` when the copy may be older than that.
    """

    def __init__(
        self, client: raftstate.AsyncClient, prefix: Key, max_lag_ms: int | None, check_ms: int | None = None
    ) -> None:
        self._client = client
        limits.prefix_interval(prefix)  # raises if it is not a valid prefix
        self._prefix = limits.encode_text(prefix, "prefix")
        if max_lag_ms is not None:
            limits.check_count(max_lag_ms, "max_lag_ms", 1, limits.LAG_MS_MAX)
        self._max_lag_ms = max_lag_ms
        self._period_s = PERIOD_S
        if check_ms is not None:
            self._period_s = limits.check_count(check_ms, "check_ms", 1, limits.LAG_MS_MAX) / 1_000
        if max_lag_ms is not None:
            self._period_s = min(self._period_s, max_lag_ms / 1_000 / PERIODS)
        self._pairs = Pairs({}, 0)
        self._changed_at = 0
        """The pairs have not changed since this revision."""
        self._replaced_at = 0
        """The revision of the previous copy. If a database has lost commits, it is above the present one."""
        self._needs_load = False
        self._current_as_of_ns: int | None = None
        """The copy includes every write acknowledged before this time."""
        self._problem: RaftstateError | None = None
        """Why the copy is getting older; None: it isn't, or the cluster is silent."""
        self._watch: AsyncWatch | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._changed = asyncio.Event()
        """Set when the revision or the age has changed, or the mirror stops following."""
        self._sync_requested = asyncio.Event()
        """Set when somebody waits for the next question."""
        self._check_after_ns = 0
        """Only a question that is asked after this time is of use."""

    def __repr__(self) -> str:
        latest = self._pairs.latest
        state = f"staleness_ms={self.staleness_ms:.0f}" if self._is_following else "not following"
        return f"<AsyncMirror {self._prefix!r} keys={latest.count} revision={latest.revision} {state}>"

    # ---- reading, from any thread

    @property
    def revision(self) -> int:
        """The copy includes all changes up to this revision."""
        return self._pairs.latest.revision

    @property
    def staleness_ms(self) -> float:
        """The copy's maximum age: it includes every write acknowledged earlier than that."""
        if self._current_as_of_ns is None:
            return float("inf")
        return (now_ns() - self._current_as_of_ns) * DRIFT / 1e6

    def __getitem__(self, key: Key) -> bytes:
        if self._max_lag_ms is not None or self._current_as_of_ns is None:
            self._fresh_pairs()
        pairs = self._pairs
        if isinstance(key, str):
            key = key.encode()
        changing = pairs.latest.values
        if not changing or key not in changing:
            return pairs.applied[key]
        value = changing[key]
        if value is None:
            raise KeyError(key)
        return value

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._fresh_pairs().list_keys())

    def __len__(self) -> int:
        return self._fresh_pairs().latest.count

    def items(self) -> ItemsView[Key, bytes]:
        """Return a snapshot of all pairs. Later changes don't affect it."""
        return self._fresh_pairs().copy()[0].items()

    def values(self) -> ValuesView[bytes]:
        """Return a snapshot of all values, in the order of `items`."""
        return self._fresh_pairs().copy()[0].values()

    def snapshot(self) -> MirrorSnapshot:
        """Return all pairs as a read-only mapping with its `revision`. This copies the table of the pairs,
        but not their bytes. Later changes don't affect it.
        """
        return MirrorSnapshot(*self._fresh_pairs().copy())

    def _fresh_pairs(self) -> Pairs:
        if self._current_as_of_ns is None:
            raise FailedPreconditionError(
                "the mirror has copied nothing yet; use it as `with`, or `async with`"
            )
        max_lag_ms = self._max_lag_ms
        if max_lag_ms is None:
            return self._pairs
        age_ms = (now_ns() - self._current_as_of_ns) * DRIFT / 1e6  # `staleness_ms`, without its call
        if age_ms > max_lag_ms:
            raise DeadlineError(
                f"the mirror may be {age_ms:.0f} ms old, and max_lag_ms is {max_lag_ms}"
                f"{self._problem_text() or ': the cluster does not answer, or too late'}; `sync` waits for it"
            ) from self._problem
        return self._pairs  # read after the age was checked: `_load` may replace both in between

    # ---- following the store

    async def __aenter__(self) -> Self:
        await self._load()
        for work in (self._follow(), self._measure()):
            task = self._client._spawn(work, "raftstate-mirror")
            task.add_done_callback(lambda _: self._changed.set())
            self._tasks.append(task)
        return self

    @property
    def _is_following(self) -> bool:
        return bool(self._tasks) and not any(task.done() for task in self._tasks)

    async def close(self) -> None:
        """Stop following the store. The copy stays readable, but gets older."""
        tasks, self._tasks = self._tasks, []
        if tasks and tasks[0].get_loop() is not asyncio.get_running_loop():
            return  # the tasks belong to the parent process of a fork and don't run here
        await Tasks(tasks).stop()
        if self._watch is not None:
            await self._watch.close()

    async def sync(self, timeout: Timeout = None) -> None:
        """Wait until the copy includes every write acknowledged before this call.

        Args:
            timeout: seconds for the whole call; None: the client's.

        Raises:
            DeadlineError: the copy did not get there in time.
            ClosedError: the client is closed.
        """
        self._client._connected()
        timeout_s = self._client._timeout_s(timeout)
        called_ns = now_ns()
        try:
            async with asyncio.timeout(timeout_s):
                while self._current_as_of_ns is None or self._current_as_of_ns < called_ns:
                    self._request_check(called_ns)
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            raise DeadlineError(
                f"the mirror was not up to date within {timeout_s:g} s{self._problem_text()}"
            ) from self._problem

    async def wait_changed(
        self, after: int | None = None, *, timeout: float | timedelta | None = None
    ) -> int:
        """Wait until the copy has a change that is newer than a revision. Any put or deletion under the
        prefix counts. Several changes may end one wait.

        Args:
            after: the revision that you have seen, such as a snapshot's; None: the mirror's present one.
            timeout: how long to wait, in seconds; None: for ever.

        Returns:
            The mirror's revision. Pass it as `after` next time, so that you miss no change.

        Raises:
            WaitTimeoutError: nothing has changed in time.
            DeadlineError: the time is over, and the store did not answer, so something may have changed.
            ClosedError: the mirror is not entered in this process, or it or its client was closed.
        """
        timeout_s = limits.wait_s(timeout)
        pairs = self._pairs
        seen = self.revision if after is None else limits.check_count(after, "after", 0, limits.COUNT_MAX)

        def has_changed() -> bool:
            is_replaced = self._pairs is not pairs or self.revision < seen
            return self._changed_at > seen or (is_replaced and seen <= self._replaced_at)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not has_changed():
                    self._require_following()
                    self._changed.clear()
                    await self._changed.wait()
        if not has_changed():
            message = f"nothing under {self._prefix!r} has changed within {timeout_s:g} s"
            async with confirming(message + self._problem_text()):
                await self.sync()
            if not has_changed():
                raise WaitTimeoutError(message)
        return self.revision

    def _require_following(self) -> None:
        if not self._is_following or self._tasks[0].get_loop() is not asyncio.get_running_loop():
            raise ClosedError(
                "the mirror does not follow the store; wait inside its `with` block, in the process that"
                " has entered it"
            )

    def _request_check(self, after_ns: int) -> None:
        self._check_after_ns = max(self._check_after_ns, after_ns)
        self._sync_requested.set()

    def _problem_text(self) -> str:
        return "" if self._problem is None else f": {self._problem.message}"

    async def _load(self) -> None:
        """Copy all pairs, and replace the old copy."""
        asked_ns = now_ns()
        scan = self._client.scan(prefix=self._prefix)
        prefix_length = len(self._prefix)
        pairs = {pair.key[prefix_length:]: pair.value async for page in Pages(scan) for pair in page}
        assert scan.revision is not None
        self._replaced_at, self._needs_load = self.revision, False
        self._pairs, self._changed_at = Pairs(pairs, scan.revision), scan.revision
        self._current_as_of_ns = asked_ns
        self._check_after_ns = now_ns()  # an earlier answer may name a revision that a database has lost
        self._changed.set()

    async def _follow(self) -> None:
        """Apply the changes that the watch delivers. If compaction removed some before they arrived, or a
        database has lost commits, copy everything again.
        """
        attempt = 0
        while True:
            try:
                if self._needs_load:
                    await self._load()
                self._watch = self._client.watch(prefix=self._prefix, start_revision=self.revision + 1)
                events: deque[WatchEvent] = deque()
                while True:
                    events += await self._news(self._watch, holds_events=bool(events))
                    self._apply_events(events, self._watch.revision)
                    attempt = 0
            except ClosedError:
                return
            except RaftstateError as error:
                self._problem = error
                self._needs_load |= isinstance(error, OutOfRangeError | WrongClusterError)
                if not attempt and not isinstance(error, OutOfRangeError):
                    log.warning("a mirror can't follow the store; retrying", prefix=self._prefix, error=error)
                await asyncio.sleep(backoff_s(attempt))
                attempt += 1

    async def _news(self, watch: AsyncWatch, *, holds_events: bool) -> list[WatchEvent]:
        if not holds_events:
            return await watch._news(self.revision)
        watch._ask_for_progress()
        # A busy stream drops that request. A check repeats it, but the next one may be far off.
        timer = asyncio.get_running_loop().call_later(PERIOD_S, self._request_check, now_ns())
        try:
            return await watch._news(self.revision)
        finally:
            timer.cancel()

    def _apply_events(self, events: deque[WatchEvent], revision: int) -> None:
        """Take out and apply the events up to a revision that has arrived whole."""
        prefix_length = len(self._prefix)
        values: Values = {}
        while events and events[0].kv.mod_revision <= revision:
            event = events.popleft()
            values[event.kv.key[prefix_length:]] = event.kv.value if event.kind == "put" else None
            self._changed_at = event.kv.mod_revision
        if self._changed_at <= self._replaced_at < revision:
            self._changed_at = self._replaced_at + 1  # for programs that have last seen a lost revision
        self._pairs.advance(values, revision)
        self._changed.set()

    async def _measure(self) -> None:
        """Ask for the latest revision again and again, and note when the copy has reached it."""
        ask = partial(self._client._latest_revision, self._prefix)
        while True:
            self._sync_requested.clear()
            pairs = self._pairs
            try:
                check = await self._client._connected().mirror_checks.after(self._check_after_ns, ask)
            except ClosedError:
                return
            except RaftstateError as error:  # the copy's age grows, so readers notice
                self._problem = error
                await asyncio.sleep(min(self._period_s, PERIOD_S))
                continue
            await self._reach(check.revision, pairs)
            if self._pairs is not pairs:  # the new copy has its own age
                continue
            self._current_as_of_ns, self._problem = check.asked_ns, None
            self._check_after_ns = max(self._check_after_ns, check.asked_ns)
            self._changed.set()
            await wait_for_event(self._sync_requested, check.pause_s(self._period_s))

    async def _reach(self, revision: int, pairs: Pairs) -> None:
        """Wait until a copy has reached a revision, or was replaced."""
        loop = asyncio.get_running_loop()
        began_at = loop.time()
        ask_at = began_at
        while self._pairs is pairs and (self._needs_load or self.revision < revision):
            now = loop.time()
            if now >= ask_at:
                ask_at = now + progress_pause_s(now - began_at)
                if self._watch is not None:
                    self._watch._ask_for_progress()
            self._changed.clear()
            await wait_for_event(self._changed, ask_at - now)


class Mirror(UntilClosed[AsyncMirror], Mapping[Key, bytes]):
    """An in-memory copy for threads; see `AsyncMirror`. `Client.mirror` makes it.

        with store.mirror(prefix="config/") as config:
            limit = config["limit"]

    Any number of threads may read it. To copy it, use `config.snapshot()`. `dict(config)` looks up each
    key on its own, so it can mix revisions, and fails if a key is deleted meanwhile.
    """

    @property
    def revision(self) -> int:
        """The copy includes all changes up to this revision."""
        return self._async.revision

    @property
    def staleness_ms(self) -> float:
        """The copy's maximum age; see `AsyncMirror.staleness_ms`."""
        return self._async.staleness_ms

    def __getitem__(self, key: Key) -> bytes:
        return self._async[key]  # `direct` would take longer than the read

    __repr__ = repr_of_async
    __iter__ = direct(AsyncMirror.__iter__)
    __len__ = direct(AsyncMirror.__len__)
    items = direct(AsyncMirror.items)
    values = direct(AsyncMirror.values)
    snapshot = direct(AsyncMirror.snapshot)
    sync = blocking(AsyncMirror.sync)
    wait_changed = blocking(AsyncMirror.wait_changed)
