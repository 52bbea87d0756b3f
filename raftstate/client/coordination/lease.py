"""Leases: keys that are deleted when their owner stops renewing them.

Only the cluster decides when a lease ends. By its own clock, a client can only tell how long the lease
certainly lives: one time to live, counted from the moment before it sent the last renewal.

After that time, the lease is *overdue*. It may well exist, because a cluster without a leader ends no lease.
So renewals go on until the program is told that the lease may have ended. From then on the program acts as if
it had, and the keys must not stay.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable
from datetime import timedelta
from types import TracebackType
from typing import Self

import raftstate
from raftstate._util.logs import get_logger
from raftstate._util.sync_wrapper import SyncWrapper, acquire_or_undo, blocking, direct, repr_of_async
from raftstate.client.batching.hedging import SHORT_TTL_S_MAX
from raftstate.client.connection.backoff import backoff_s
from raftstate.client.connection.methods import TIME_TO_LIVE
from raftstate.errors import (
    ClosedError,
    FailedPreconditionError,
    LeaseNotFoundError,
    PermissionDeniedError,
    RaftstateError,
    UnauthenticatedError,
    WaitTimeoutError,
    WrongClusterError,
)
from raftstate.pb.v1 import lease_pb2
from raftstate.protocol import limits
from raftstate.protocol.clocks import boot_s
from raftstate.protocol.operations import Granted, GrantLease, RenewLease, RevokeLease
from raftstate.protocol.results import lease_status
from raftstate.protocol.types import LeaseStatus, Timeout
from raftstate.protocol.waiting import wait_for_event

_RENEWALS = 3
"""A lease is renewed this often within its time to live. That leaves time for retries."""

_SLACK_FRACTION = 0.15
"""A renewal in the background is in no hurry. It waits for this part of its time before the client suspects
the node, because a check costs the cluster several times as much as a renewal.
"""
_SLACK_S_MAX = 1.5
"""The upper limit of that wait."""

_DRIFT = 0.001
"""How much slower this machine's clock may run than the cluster's, as a fraction: twice the rate at which
time daemons slew a clock.
"""

_REFUSALS = PermissionDeniedError, UnauthenticatedError, WrongClusterError
"""Errors of a store that is up. If they last until the lease is overdue, the store ends it."""

log = get_logger("raftstate.client")


class AsyncLease:
    """A lease. `AsyncClient.lease` makes it.

        async with store.lease(10) as lease:
            await store.put("workers/7", b"here", lease=lease)

    Entering `async with` grants the lease and keeps it alive in the background. Leaving revokes it, which
    deletes its keys. If the process ends, or can't reach the cluster for the whole time to live, the cluster
    ends the lease and deletes the keys.

    Renewals go on through an outage. They stop for good when the store says that the lease has ended, when
    `check` has raised, or when `wait_ended` has returned. The loss is logged as a warning.

    Args:
        client: the client that it uses.
        ttl_ms: the time to live in milliseconds; None: use the existing lease `lease_id`.
        lease_id: the lease's id; 0: the cluster chooses one.
        now_s: the clock for judging whether the lease may have ended, in seconds.
        give_up: stop renewing as soon as the lease may have ended.
    """

    def __init__(
        self,
        client: raftstate.AsyncClient,
        ttl_ms: int | None,
        lease_id: int,
        now_s: Callable[[], float] = boot_s,
        *,
        give_up: bool = False,
    ) -> None:
        self._gives_up = give_up
        self._waiters = 0
        """The number of running calls of `wait_ended`."""
        self._client = client
        self._now_s = now_s
        self._wanted_id = lease_id
        self._id = 0 if ttl_ms is not None else lease_id
        self._ttl_ms = ttl_ms
        self._renewed_s = float("-inf")
        self._lives_until_s: float | None = None
        self._end_reason = ""
        self._revoked = False
        self._is_not_found = False
        """Whether the store has said that it has ended. Its id may belong to another lease by now."""
        self._revoke_sent_s = float("-inf")
        self._ended_event = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._pid = 0
        """The process that has granted it or keeps it alive; 0: none yet."""

    def __repr__(self) -> str:
        ttl = "" if self.ttl_s is None else f" ttl={self.ttl_s:g}s"
        if not self._id:
            return f"<AsyncLease{ttl} not granted>"
        if self._end_reason:
            state = "ended"
        elif not self._is_alive:
            state = "may have ended"
        else:
            state = "not kept alive" if self._task is None else "kept alive"
        return f"<AsyncLease {self._id}{ttl} {state}>"

    @property
    def _is_overdue(self) -> bool:
        return self._lives_until_s is not None and self._now_s() >= self._lives_until_s

    @property
    def _is_alive(self) -> bool:
        """Whether `check` would pass. Unlike `check`, this never stops the renewals."""
        return not (self._end_reason or self._is_inherited or self._is_overdue)

    @property
    def _is_inherited(self) -> bool:
        """Whether it belongs to the process that this one was forked from. Only that one can end it."""
        return self._pid not in (0, os.getpid())

    @property
    def id(self) -> int:
        """The lease's id. Raises `FailedPreconditionError` before it is granted."""
        if not self._id:
            raise FailedPreconditionError(
                "the lease is not granted yet; call its grant(), or use it in a `with` block"
            )
        return self._id

    @property
    def ttl_s(self) -> float | None:
        """The time to live in seconds. None: the lease was given by id and has not been renewed yet."""
        return None if self._ttl_ms is None else self._ttl_ms / 1_000

    async def __aenter__(self) -> Self:
        if self._id:
            await self.renew()
        else:
            await self.grant()
        self.keep_alive()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self.close()
        except RaftstateError:
            # The body's error matters more, and without renewals the lease ends by itself.
            if error is None:
                raise

    # ---- calls

    async def grant(self, *, timeout: Timeout = None) -> Self:
        """Ask the cluster for the lease. It is not kept alive until you call `keep_alive`.

        Args:
            timeout: seconds for the whole call; None: the client's.

        Returns:
            This lease.

        Raises:
            FailedPreconditionError: this lease is already granted, or another lease has the requested id.
            ResourceExhaustedError: the cluster has 100,000 leases.
            RaftstateError: otherwise as `AsyncClient.put`. If the cluster granted the lease anyway, it
                expires by itself.
        """
        if self._id or self._ttl_ms is None:
            raise FailedPreconditionError(
                f"this lease was already granted, with id {self._id}; make a new one"
            )
        sent_s = self._now_s()
        granted = await self._client._execute(GrantLease(self._wanted_id, self._ttl_ms), timeout, first=True)
        self._pid = os.getpid()
        self._id = granted.id
        self._note_renewed(granted, sent_s)
        # A grant that has waited for a leader may leave too little time for the first renewal.
        life_s, _ = self._schedule()
        timeout_s = self._client._timeout_s(timeout) - (self._now_s() - sent_s)
        if life_s < self._renewal_interval_s() and timeout_s > 0:
            await self._try_renew(timeout_s)
        return self

    async def renew(self, *, timeout: Timeout = None) -> None:
        """Restart the lease's time to live.

        Args:
            timeout: seconds for the whole call; None: the client's.

        Raises:
            LeaseNotFoundError: the lease has ended.
            RaftstateError: otherwise as `AsyncClient.put`.
        """
        await self._renew(timeout, 0.0)

    async def _renew(self, timeout: Timeout, slack_s: float) -> None:
        if self._end_reason:
            raise self._error()
        sent_s = self._now_s()
        is_hedged = slack_s > 0 and (self.ttl_s or 0) <= SHORT_TTL_S_MAX and not self._is_overdue
        try:
            renewed = await self._client._execute(
                RenewLease(self.id, slack_s, is_hedged), timeout, first=True
            )
        except LeaseNotFoundError as error:
            self._note_not_found(error)
            raise
        self._note_renewed(renewed, sent_s)

    async def revoke(self, *, timeout: Timeout = None) -> int:
        """End the lease and delete its keys. From this call on it is not kept alive, and `check` treats it as
        ended. If the call fails, that lasts until a `renew` succeeds.

        Args:
            timeout: seconds for the whole call; None: the client's.

        Returns:
            The number of deleted keys.

        Raises:
            LeaseNotFoundError: the lease had already ended.
            RaftstateError: otherwise as `AsyncClient.put`. If the lease was not revoked, it expires by
                itself.
        """
        if self._is_inherited:
            raise FailedPreconditionError(self._inherited_message())
        revoke = RevokeLease(self.id)
        self._stop_renewing()
        self._revoke_sent_s = self._lives_until_s = self._now_s()
        try:
            deleted = await self._client._execute(revoke, timeout, first=True)
        except LeaseNotFoundError as error:
            self._note_not_found(error)
            raise
        except BaseException:
            if self._waiters and self._is_being_revoked:
                self._end(self._overdue_message())
            raise
        self._revoked = True
        self._end(f"lease {self._id} was revoked")
        return deleted

    async def time_to_live(self, keys: bool = False, *, timeout: Timeout = None) -> LeaseStatus:
        """Ask the cluster about the lease, without renewing it.

        Args:
            keys: also return the attached keys, at most 3 MiB.
            timeout: seconds for the whole call; None: the client's.

        Returns:
            The lease's time to live, the time left, and its keys.

        Raises:
            LeaseNotFoundError: the lease has ended.
            RaftstateError: otherwise as `AsyncClient.get`.
        """
        request = lease_pb2.LeaseTimeToLiveRequest(id=self.id, keys=limits.check_flag(keys, "keys"))
        try:
            reply = await self._client._read(TIME_TO_LIVE, request, timeout)
        except LeaseNotFoundError as error:
            self._note_not_found(error)
            raise
        return lease_status(reply, reply.keys)

    async def close(self) -> None:
        """Revoke the lease, unless it was never granted or is already revoked. In a forked child,
        this leaves the parent's lease alone.

        Raises `LeaseNotFoundError` if the lease had already ended; otherwise as `revoke`.
        """
        if self._is_inherited:
            return
        self._give_up_if_overdue()
        self._stop_renewing()
        if not self._id or self._revoked:
            return
        if self._is_not_found or (self._end_reason and not self._is_being_revoked):
            raise self._error()
        await self.revoke()

    # ---- local knowledge

    def check(self) -> None:
        """Raise if the lease may have ended. This uses only local knowledge and sends nothing.

        Once this has raised, a lease that was kept alive is never renewed again.

        Raises:
            LeaseNotFoundError: the lease has ended, or may have, because the last renewal is older than its
                time to live.
            FailedPreconditionError: the lease is not granted yet.
        """
        if self._end_reason:
            raise self._error()
        if self._is_inherited:
            raise LeaseNotFoundError(self._inherited_message())
        if self.id and self._is_overdue:
            if not self._gives_up:
                self._give_up()  # even if the loop's thread has just renewed it
            raise LeaseNotFoundError(self._overdue_message())

    async def wait_ended(self, timeout: float | timedelta | None = None) -> LeaseNotFoundError:
        """Wait until this object learns that the lease has ended. If it is kept alive or a revoke was sent,
        wait only until it may have ended. Once this has returned, the lease is never renewed again.

        Args:
            timeout: how long to wait, in seconds; None: for ever.

        Returns:
            The error that `check` raises from now on. It has the reason.

        Raises:
            WaitTimeoutError: the time is over. The renewals go on.
        """
        timeout_s = limits.wait_s(timeout)
        if self._is_inherited:
            return LeaseNotFoundError(self._inherited_message())
        self._give_up_if_overdue()
        if self._is_being_revoked:
            self._end(self._overdue_message())
        self._waiters += 1
        try:
            await wait_for_event(self._ended_event, timeout_s)
        finally:
            self._waiters -= 1
        if not self._end_reason:
            raise WaitTimeoutError(f"lease {self._id} was not lost within {timeout_s:g} s")
        return self._error()

    # ---- in the background

    def keep_alive(self) -> None:
        """Renew the lease in the background, each time a third of its time to live has passed. Failed
        renewals are retried until the lease has ended, or you were told that it may have.

        Raises:
            LeaseNotFoundError: the lease has ended.
            FailedPreconditionError: the lease is not granted yet.
        """
        if self._end_reason:
            raise self._error()
        name = f"raftstate-lease-{self.id}"
        if self._task is None:
            self._pid = self._pid or os.getpid()
            self._task = self._client._spawn(self._keep_alive(), name)
            self._task.add_done_callback(self._on_renewal_task_end)

    async def _keep_alive(self) -> None:
        failures = 0
        while not self._end_reason:
            left_s, due_s = self._schedule()
            if left_s <= 0 and (self._gives_up or self._waiters or self._is_being_revoked):
                self._end(self._overdue_message())
            elif left_s <= 0:
                await self._renew_overdue()
            elif due_s > 0:
                await asyncio.sleep(min(due_s, left_s))
            elif await self._try_renew(left_s) is None:
                failures = 0
            else:
                failures += 1
                await asyncio.sleep(min(backoff_s(failures), left_s))

    async def _renew_overdue(self) -> None:
        """Retry until the store tells whether the lease still exists."""
        log.warning("a lease was not renewed in time; retrying", lease=self._id, ttl_s=self.ttl_s)
        failures = 0
        while self._is_overdue and not self._end_reason:
            error = await self._try_renew(max(self._renewal_interval_s(), self._client.timeout_s))
            if isinstance(error, _REFUSALS):
                self._end(f"{self._overdue_message()}: {error.message}")
            elif error is not None:
                failures += 1
                await asyncio.sleep(backoff_s(failures))
        if not self._end_reason:
            log.info("a lease is renewed again", lease=self._id)

    def _on_renewal_task_end(self, task: asyncio.Task[None]) -> None:
        if task is self._task and task.cancelled():
            # `_stop_renewing` forgets a task before it cancels it, so this was the client's end.
            self._task = None
            self._end(f"lease {self._id} is not kept alive any more: the client was closed")

    def _schedule(self) -> tuple[float, float]:
        """Return the seconds until the lease may have ended, and the seconds until the next renewal."""
        if self._lives_until_s is None:
            return self._client.timeout_s, 0.0
        now_s = self._now_s()
        return self._lives_until_s - now_s, self._renewed_s + self._renewal_interval_s() - now_s

    def _renewal_interval_s(self) -> float:
        return (self.ttl_s or self._client.timeout_s) / _RENEWALS

    async def _try_renew(self, timeout_s: float) -> RaftstateError | None:
        """Renew the lease. Return the error if that failed and the lease may still exist."""
        slack_s = min(_SLACK_S_MAX, _SLACK_FRACTION * min(timeout_s, self.ttl_s or 0.0))
        try:
            await self._renew(min(timeout_s, limits.TIMEOUT_S_MAX), slack_s)
        except LeaseNotFoundError:
            return None
        except ClosedError as error:
            self._end(f"lease {self._id} is not kept alive any more: {error.message}")
        except RaftstateError as error:
            return error
        return None

    def _give_up_if_overdue(self) -> None:
        """Stop the renewals that would go on through an outage. With `give_up`, they stop by themselves."""
        if self._is_overdue and not self._gives_up:
            self._give_up()

    def _give_up(self) -> None:
        """Stop the renewals for good, because the program is told that the lease may have ended."""
        if self._task is not None and not self._is_inherited:
            self._end(self._overdue_message())

    def _stop_renewing(self) -> None:
        task, self._task = self._task, None
        if task is not None:
            task.cancel()

    # ---- internals

    def _note_renewed(self, granted: Granted, sent_s: float) -> None:
        self._ttl_ms = granted.ttl_ms
        if sent_s <= self._revoke_sent_s:
            return  # unclear whether the renewal or the revocation came first
        self._renewed_s = max(self._renewed_s, sent_s)
        self._lives_until_s = self._renewed_s + granted.ttl_ms / 1_000 * (1 - _DRIFT)

    def _note_not_found(self, error: LeaseNotFoundError) -> None:
        self._is_not_found = True
        self._end(error.message)

    def _end(self, message: str) -> None:
        """Take the lease as ended. While it is kept alive, any thread may call this."""
        if self._end_reason:
            return
        self._end_reason = message
        task = self._task
        if task is None:
            self._ended_event.set()
            return
        log.warning("a lease is lost", reason=message)
        loop = task.get_loop()
        with contextlib.suppress(RuntimeError):  # the loop is closed, so nothing renews or waits
            loop.call_soon_threadsafe(self._stop_renewing)
            if asyncio._get_running_loop() is loop:
                self._ended_event.set()
            else:
                loop.call_soon_threadsafe(self._ended_event.set)

    @property
    def _is_being_revoked(self) -> bool:
        """Whether a revoke was sent, and no renewal has succeeded since."""
        return self._lives_until_s == self._revoke_sent_s

    def _error(self) -> LeaseNotFoundError:
        return LeaseNotFoundError(self._end_reason, field="lease")

    def _inherited_message(self) -> str:
        return f"lease {self._id} belongs to process {self._pid}, from which this one was forked"

    def _overdue_message(self) -> str:
        if self._is_being_revoked:
            return f"lease {self._id} may have ended: a revoke was sent, and no renewal has succeeded since"
        return f"lease {self._id} may have ended: it was not renewed for its time to live of {self.ttl_s:g} s"


class Lease(SyncWrapper[AsyncLease]):
    """A lease for threads; see `AsyncLease`. `Client.lease` makes it. Threads may share it.

    with store.lease(10) as lease:
        store.put("workers/7", b"here", lease=lease)
    """

    @property
    def id(self) -> int:
        """The lease's id; see `AsyncLease.id`."""
        return self._async.id

    @property
    def ttl_s(self) -> float | None:
        """The time to live in seconds; see `AsyncLease.ttl_s`."""
        return self._async.ttl_s

    def __enter__(self) -> Self:
        acquire_or_undo(self._run, self._async.__aenter__, self._async.close)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._run(self._async.__aexit__(kind, error, trace))

    def grant(self, *, timeout: Timeout = None) -> Self:
        """Ask the cluster for the lease; see `AsyncLease.grant`."""
        self._run(self._async.grant(timeout=timeout))
        return self

    renew = blocking(AsyncLease.renew)
    revoke = blocking(AsyncLease.revoke)
    time_to_live = blocking(AsyncLease.time_to_live)
    close = blocking(AsyncLease.close)
    check = direct(AsyncLease.check)
    wait_ended = blocking(AsyncLease.wait_ended)
    __repr__ = repr_of_async

    def keep_alive(self) -> None:
        """Renew the lease in the background; see `AsyncLease.keep_alive`."""

        async def start() -> None:
            self._async.keep_alive()

        self._run(start())
