"""Bounds the age of this node's state, for reads with a maximum staleness. It needs no synchronised clocks.

When a read is confirmed, this node's state has every write that was acknowledged before the leader was asked
for the confirmation. That stays true while the state grows. So the state's age is at most the time since the
leader was asked, and later reads can rely on the same confirmation.

A read's bound counts back from its arrival. So a confirmation that was asked for after the read arrived is
always good enough, however long it takes. A bounded read thus never waits longer than a linearizable one.

While bounded reads come in quick succession, the node renews the confirmation by itself, so that no read has
to wait. Otherwise it asks only when a read needs it.
"""

from __future__ import annotations

from collections.abc import Callable
from math import ceil
from typing import NamedTuple

import msgspec

from raftstate.errors import DeadlineError, NoLeaderError, RaftstateError
from raftstate.server.node.consensus.read_index import ReadDone
from raftstate.server.node.eager import Waiter
from raftstate.server.node.environment import Clock, Timer
from raftstate.server.node.peers.messages import Rejected

DRIFT = 1.12
"""Ages are multiplied by this, because a clock that chrony is correcting runs up to 8 % too slow."""
READING_NS = 100_000
"""Added to each age, for the time between two readings of the clocks."""
STEP_NS_MAX = 1_000_000
"""If the time of day and the boot time have advanced differently by more than this, the machine was paused or
a clock was set. Then the elapsed time is unknown.
"""

CLOCK_READS_MAX = 10
"""How often to read both clocks again if another process ran between the two readings. Such a delay would
look like a clock that was set.
"""

BUSY_NS = 3_000_000
"""The interval of renewals if a bounded read came within the last `CALM_NS`, and the nodes keep up with
it. On full nodes, so many questions would take time from applying.
"""
CALM_NS = 15_000_000
"""The interval of renewals otherwise. It keeps confirmations younger than the 50 ms that most reads allow.

A renewal doesn't wait longer than this for the previous one. On a busy node, each takes as long as applying a
batch, and the newest confirmation would get twice as old as that.
"""
KEPT_NS = 1_000_000_000
"""If bounded reads are further apart than this, each is confirmed by itself. That costs less than constant
renewals.
"""
ANSWER_NS_MAX = 1_000_000_000
"""How long a renewal waits for its answer."""


class Confirmed(msgspec.Struct, frozen=True, gc=False):
    """A confirmation: this node's state has every write that was acknowledged before `asked_ns`.

    `asked_ns`: when the leader was asked (boot time). `wall_ahead_ns`: the time of day minus the boot time,
    just before that. `applied_index`: the last entry applied here when the answer came.
    """

    asked_ns: int
    wall_ahead_ns: int
    applied_index: int


class _Bound(NamedTuple):
    """A read needs every write that was acknowledged more than `staleness_ms_max` before `arrived_ns`."""

    staleness_ms_max: int
    arrived_ns: int


class Freshness:
    """Keeps the newest confirmation, and asks for new ones.

    Args:
        read: confirms a linearizable read (`Driver.read`).
        applied_index: returns the index of the last entry applied here.
        error_of: returns the error to raise for a refusal.
        confirmation_ns: returns the least time that a confirmation takes; 0: unknown.
        stretch: see `Timing.stretch`.
    """

    def __init__(
        self,
        clock: Clock,
        read: Callable[[int, ReadDone], None],
        applied_index: Callable[[], int],
        error_of: Callable[[Rejected], RaftstateError],
        confirmation_ns: Callable[[], int] = lambda: 0,
        stretch: float = 1.0,
    ) -> None:
        self._clock = clock
        self._read = read
        self._applied_index = applied_index
        self._error_of = error_of
        self._confirmation_ns = confirmation_ns
        self._stretch = stretch
        self._answer_ns_max = int(ANSWER_NS_MAX * self._stretch)
        self._newest: Confirmed | None = None
        self._waiting: dict[Waiter[Confirmed | Rejected], _Bound] = {}
        """The bounded reads that wait. The answer to anybody's question may be enough for them."""
        self._last_read_ns: int | None = None
        """The time of the last bounded read (boot time)."""
        self._next_renewal: Timer | None = None
        self.young = 0
        """The number of bounded reads that found a young enough confirmation."""
        self.waited = 0
        """The number of bounded reads that had to wait for a new confirmation."""

    @property
    def is_renewing(self) -> bool:
        """Whether the node renews the confirmation by itself, because bounded reads come often."""
        return self._next_renewal is not None

    def newest(self) -> Confirmed | None:
        """Return the newest confirmation that is valid for the current state; None: there is none."""
        newest = self._newest
        if newest is None or self._applied_index() < newest.applied_index:
            return None  # the state has been replaced by an older one since
        return newest

    def bound_us(self, confirmed: Confirmed) -> int | None:
        """Return the maximum age of a state with this confirmation, in us; None: unknown."""
        if abs(self._wall_ahead_ns() - confirmed.wall_ahead_ns) > STEP_NS_MAX:
            return None
        passed_ns = self._clock.boot_ns() - confirmed.asked_ns
        return int((passed_ns * DRIFT + READING_NS) / 1_000) + 1

    async def confirm(self, timeout_s: float) -> Confirmed:
        """Wait until this node's state has every write that was acknowledged before this call.

        Raises `NoLeaderError` if no leader confirms it in time, and `ClosedError` if the node stops.
        """
        waiting: Waiter[Confirmed | Rejected] = Waiter()
        self._ask(int(timeout_s * 1e9), waiting.resolve)
        outcome = await waiting
        if isinstance(outcome, Rejected):
            raise self._error_of(outcome)
        return outcome

    def is_young(self, age_ms_max: int) -> bool:
        """Return whether the state is known to be at most this old. If so, a caller was spared a wait."""
        is_young = self._young_enough(age_ms_max) is not None
        self.young += is_young
        return is_young

    async def confirm_young(self, age_ms_max: int, timeout_s: float) -> None:
        """Do the same as `confirm`, until the state is known to be at most this old.

        A new confirmation may be older by the time that distance alone makes it take. One that is older than
        that doesn't count, because this node or the answer has stalled.
        """
        self.waited += 1
        deadline_ns = self._clock.boot_ns() + int(timeout_s * 1e9)
        while True:
            await self.confirm(max(0, deadline_ns - self._clock.boot_ns()) / 1e9)
            allowed_ms = age_ms_max + self._least_age_ms()
            if self._young_enough(allowed_ms) is not None:
                return
            if self._clock.boot_ns() >= deadline_ns:
                raise NoLeaderError(f"{self._describe_too_old(allowed_ms)}: the leader answers too late")

    def prefetch(self, timeout_s: float) -> None:
        """Ask for a confirmation now, for a bounded read that must first wait for something else."""
        self._ask(int(timeout_s * 1e9), lambda _: None)  # after a refusal, `within` asks again

    async def within(self, staleness_ms_max: int, arrived_ns: int, deadline_ns: int) -> Confirmed:
        """Return a confirmation that was young enough when a read arrived, or a later one. Both times are
        boot times.

        If calls come often, the node renews the confirmation, so that later calls needn't wait
        (`_keep_fresh`).

        Raises `NoLeaderError` if nothing is confirmed by the deadline, and `DeadlineError` if the answer
        comes after it. Both say how old the state may be. If the round trips to the other nodes alone take
        longer than the bound, `DeadlineError` is raised at once.
        """
        self._keep_fresh()
        if (known := self._young_enough(staleness_ms_max)) is not None:
            self.young += 1
            return known
        self.waited += 1
        bound = _Bound(staleness_ms_max, arrived_ns)
        self._require_near(staleness_ms_max)
        while (known := self._newest_within(bound)) is None:
            outcome = await self._next_confirmation(bound, deadline_ns)
            # Another caller may have asked later, and got a younger confirmation.
            if (known := self._young_enough(staleness_ms_max)) is not None:
                break
            if isinstance(outcome, Rejected):
                raise self._refusal(outcome, staleness_ms_max)
            if self._clock.boot_ns() >= deadline_ns:
                raise DeadlineError(
                    f"{self._describe_too_old(staleness_ms_max)}: the leader answers too late; raise"
                    " max_lag_ms",
                    field="max_staleness_ms",
                )
        return known

    async def _next_confirmation(self, bound: _Bound, deadline_ns: int) -> Confirmed | Rejected:
        """Ask the leader. Wait for its answer, or for an earlier one that meets the bound."""
        waiting: Waiter[Confirmed | Rejected] = Waiter()
        self._waiting[waiting] = bound
        try:
            self._ask(max(0, deadline_ns - self._clock.boot_ns()), waiting.resolve)
            return await waiting
        finally:
            del self._waiting[waiting]

    def _newest_within(self, bound: _Bound) -> Confirmed | None:
        """Return the newest confirmation, if it meets a read's bound."""
        newest = self.newest()
        if newest is None or self.bound_us(newest) is None:
            return None
        age_ns = (bound.arrived_ns - newest.asked_ns) * DRIFT + READING_NS
        return newest if age_ns <= bound.staleness_ms_max * 1_000_000 else None

    def _refusal(self, rejected: Rejected, staleness_ms_max: int) -> RaftstateError:
        error = self._error_of(rejected)
        if not isinstance(error, NoLeaderError):
            return error
        message = f"{self._describe_too_old(staleness_ms_max)}: {error.message}"
        return NoLeaderError(message, field="max_staleness_ms", detail=error.detail)

    def _least_age_ms(self) -> int:
        return ceil(self._confirmation_ns() * DRIFT / 1e6)

    def _require_near(self, staleness_ms_max: int) -> None:
        least_ms = self._least_age_ms()
        if least_ms > staleness_ms_max:
            # While one confirmation is on its way, the one before it gets twice as old.
            raise DeadlineError(
                f"the round trips between the nodes are too long for this node to prove an age below"
                f" {least_ms:,} ms, and at most {staleness_ms_max:,} ms are allowed; raise max_lag_ms"
                f" (max_staleness_ms in gRPC) to about {3 * least_ms:,}, or read linearizably",
                field="max_staleness_ms",
                detail={"least_staleness_ms": least_ms},
            )

    def _wall_ahead_ns(self) -> int:
        for _ in range(CLOCK_READS_MAX):
            boot_ns = self._clock.boot_ns()
            wall_ns = self._clock.wall_ns()
            if self._clock.boot_ns() - boot_ns <= READING_NS:
                break
        return wall_ns - boot_ns

    def _young_enough(self, staleness_ms_max: int) -> Confirmed | None:
        """Return the newest confirmation, if it is young enough."""
        newest = self.newest()
        bound_us = None if newest is None else self.bound_us(newest)
        return newest if bound_us is not None and bound_us <= staleness_ms_max * 1_000 else None

    def _describe_too_old(self, staleness_ms_max: int) -> str:
        newest = self.newest()
        bound_us = None if newest is None else self.bound_us(newest)
        age = "of unknown age" if bound_us is None else f"up to {ceil(bound_us / 1_000):,} ms old"
        return f"the state of this node is {age}, and at most {staleness_ms_max:,} ms are allowed"

    def _ask(self, timeout_ns: int, done: Callable[[Confirmed | Rejected], object]) -> None:
        # Read the clocks before asking, so that a clock that is set while the answer is on its way is
        # noticed.
        wall_ahead_ns = self._wall_ahead_ns()

        def answered(outcome: int | Rejected) -> None:
            if isinstance(outcome, Rejected):
                done(outcome)
                return
            confirmed = Confirmed(outcome, wall_ahead_ns, self._applied_index())
            before = self._newest
            if before is None or confirmed.asked_ns >= before.asked_ns:
                self._newest = confirmed
            if before is None or confirmed.asked_ns > before.asked_ns:  # once for all reads of a round
                for waiting, bound in self._waiting.items():
                    if not waiting.done() and self._newest_within(bound) is not None:
                        waiting.resolve(confirmed)
            done(confirmed)

        self._read(timeout_ns, answered)

    # -- renewals

    def _keep_fresh(self) -> None:
        """Take note of a bounded read. If such reads come often, begin to renew the confirmation for the next
        ones.
        """
        now_ns = self._clock.boot_ns()
        before_ns = self._last_read_ns
        self._last_read_ns = now_ns
        if not self.is_renewing and before_ns is not None and now_ns - before_ns <= KEPT_NS:
            self._renew()

    def _unused_ns(self) -> int:
        assert self._last_read_ns is not None
        return self._clock.boot_ns() - self._last_read_ns

    def _renew(self) -> None:
        if self._unused_ns() > KEPT_NS:
            self._next_renewal = None
            return
        timer = self._clock.call_later(CALM_NS * self._stretch / 1e9, self._renew)
        self._next_renewal = timer

        def renewed(outcome: Confirmed | Rejected) -> None:
            if self._next_renewal is not timer:
                return
            timer.cancel()
            if isinstance(outcome, Rejected):
                self._next_renewal = None
                return
            took_ns = self._clock.boot_ns() - outcome.asked_ns
            is_prompt = took_ns - self._confirmation_ns() < BUSY_NS
            interval_ns = BUSY_NS if is_prompt and self._unused_ns() < CALM_NS else CALM_NS
            self._next_renewal = self._clock.call_later(max(0, interval_ns - took_ns) / 1e9, self._renew)

        self._ask(self._answer_ns_max, renewed)
