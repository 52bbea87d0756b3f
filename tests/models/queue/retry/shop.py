"""Orders as the manual writes them, with a bank that books each idempotency key once."""

from __future__ import annotations

from datetime import timedelta

import raftstate
from raftstate.models import Job
from raftstate.testing import JobDriver

PACKED = raftstate.Topic("packed", bool)


class Shop:
    """`form`: how an order ships: in a "step", by a "call", a "map" or a "join", or by a "grandchild"."""

    def __init__(self, store: raftstate.Client, form: str = "step") -> None:
        self.store = store
        self.bank: dict[str, tuple[str, int]] = {}
        self.shipped: list[str] = []
        self.is_carrier_up = True
        self.is_refund_up = True

        @raftstate.job(retries=0, name="ship")
        def ship(job: raftstate.JobContext, id: str) -> None:
            job.step("ask", self._ask_carrier, id)

        @raftstate.job(retries=0, name="dispatch")
        def dispatch(job: raftstate.JobContext, id: str) -> None:
            job.call("carrier", ship, id)

        @raftstate.job(retries=0, name="order")
        def order(job: raftstate.JobContext) -> str:
            job.step("look up", int)
            job.step("charge", self.book, job.id, 999)
            try:
                job.step("price", int)
                job.receive(PACKED, timeout=timedelta(days=7))
                if form == "step":
                    job.step("ship", self._ask_carrier, job.id)
                elif form == "map":
                    job.map("ship", ship, [job.id])
                elif form == "join":
                    job.join("shipped", [job.start("ship", ship, job.id)], timeout=timedelta(days=1))
                else:
                    job.call("ship", dispatch if form == "grandchild" else ship, job.id)
            except (Exception, raftstate.JobCancelled):  # noqa: BLE001
                job.step("refund", self.book, job.id, -999)
                return "refunded"
            return "shipped"

        self.order = order
        self.ship = ship
        self.dispatch = dispatch

    def book(self, id: str, cents: int) -> None:
        key = raftstate.idempotency_key()
        if cents < 0 and not self.is_refund_up:
            raise ConnectionError("the bank is down")
        self.bank.setdefault(key, (id, cents))

    def _ask_carrier(self, id: str) -> None:
        if not self.is_carrier_up:
            raise ConnectionError("the carrier is down")
        self.shipped.append(id)

    def work(self, *definitions, skip: float | timedelta = 0) -> None:
        JobDriver().run(self.store, *(definitions or (self.order, self.ship, self.dispatch)), skip=skip)

    def charged(self, id: str = "o") -> Job:
        """Return a new order that has paid, and waits for the warehouse."""
        job = self.store.queue(self.order).add(id=id)
        self.work()
        return job

    def refunded(self, id: str = "o") -> Job:
        """Return an order that was refunded, because the carrier was down."""
        job = self.charged(id)
        self.is_carrier_up = False
        job.send(PACKED, True)
        self.work()
        self.is_carrier_up = True
        assert self.books(id) == ([999, -999], 0)
        return job

    def books(self, id: str = "o") -> tuple[list[int], int]:
        """Return an order's bookings, and how often it was shipped."""
        return [cents for each, cents in self.bank.values() if each == id], self.shipped.count(id)
