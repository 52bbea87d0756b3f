"""An order that waits for its boxes, for an approval and for a day, and holds no worker meanwhile.

    python examples/refund.py

It starts three nodes. At each wait it kills the worker and the leader, and starts new ones. One order is
approved and shipped. Nobody approves the second, and the third is cancelled, so both are refunded. `wake`
stands in for the days that pass.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from datetime import timedelta
from pathlib import Path

import raftstate
from raftstate import Job, JobContext
from raftstate.supervisor import LocalCluster

APPROVAL = raftstate.Topic("approval", bool)


def do(what: str) -> str:
    """Stand for a call that must not be repeated."""
    raftstate.idempotency_key()  # a real call passes this to its provider
    print(what, flush=True)
    return what


@raftstate.job
def pack(job: JobContext, item: str) -> str:
    """Pack one item."""
    return f"a box with a {item}"


@raftstate.job
def order(job: JobContext, items: list[str]) -> str:
    """Charge, pack, and then ship or refund."""
    careful = job.with_options(retries=5)
    careful.step("charge", do, f"charged {job.id}")
    try:
        labels = job.map("packed", pack, items)
        if not job.receive(APPROVAL, timeout=timedelta(days=3), question="May it be shipped?"):
            raise PermissionError("it was not approved")
        job.sleep("cool off", timedelta(days=1))
        return careful.step("ship", do, f"shipped {' and '.join(labels)}")
    except (PermissionError, raftstate.WaitTimeoutError, raftstate.JobCancelled):
        return careful.step("refund", do, "refunded")


def see_through(cluster: LocalCluster, store: raftstate.Client, job: Job, fate: str) -> list[str]:
    """Run an order to its end, with a new worker after each wait. Return what the workers have done."""
    done: list[str] = []
    while True:
        with subprocess.Popen(
            [sys.executable, __file__, cluster.url], stdout=subprocess.PIPE, text=True
        ) as worker:
            try:
                job.refresh()
                while job.status in ("waiting", "running") and not job.waiting_for:
                    if worker.poll() is not None:
                        sys.exit("the worker has ended by itself")
                    time.sleep(0.02)
                    job.refresh()
            finally:
                worker.kill()
            done += worker.communicate()[0].splitlines()
        if not job.waiting_for:
            print(f"{job.id}: {job.result() if job.status == 'done' else job.status}")
            return done
        cluster.kill(leader := cluster.wait_for_leader())
        cluster.restart(leader)
        [wait] = job.waiting_for
        print(f"{job.id} waits for {wait.kind} {wait.name!r}: killed the worker and the leader")
        if wait.kind == "children":
            store.work(pack, until_empty=True)
        elif wait.kind == "message" and fate == "approved":
            job.send(APPROVAL, True, id="click-1")
        elif fate == "cancelled":
            job.cancel()
        else:
            job.wake()


def main(folder: Path) -> None:
    """Run three orders, and check that no step was repeated."""
    with LocalCluster(folder, port=0) as cluster, raftstate.connect(cluster.url, timeout=60) as store:
        orders = store.queue(order)
        done = see_through(cluster, store, orders.add(["book"], id="order-7"), "approved")
        done += see_through(cluster, store, orders.add(["pen"], id="order-8"), "forgotten")
        done += see_through(cluster, store, orders.add(["lamp"], id="order-9"), "cancelled")
    expected = ["charged order-7", "shipped a box with a book", "charged order-8", "refunded"]
    expected += ["charged order-9", "refunded"]
    print("each step ran once:", done == expected)
    sys.exit(done != expected)


if __name__ == "__main__":
    if sys.argv[1:]:
        with raftstate.connect(sys.argv[1], timeout=60) as client:
            client.work(order)
    else:
        with tempfile.TemporaryDirectory() as temporary:
            main(Path(temporary))
