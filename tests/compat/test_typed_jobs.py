"""ef8d5cf5 knows no definitions. Beside this code, it treats typed jobs as plain ones."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

import raftstate
from chaos.live.released import released_command
from raftstate.errors import FailedPreconditionError
from raftstate.testing import JobDriver
from tests.compat.releases import UNTYPED
from tests.models.queue.typed import shop
from tests.models.queue.typed.shop import APPROVAL, Order
from tests.support.commands import Run

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(600)]

RELEASED = """
import json, sys, raftstate
with raftstate.connect(sys.argv[1], timeout=60) as store:
    orders, packing = store.queue("order"), store.queue("pack")
    listed = {job.id: job.data for job in orders.jobs()}
    assert all(job.timeline() and job.children() for job in orders.jobs())
    orders.add({"items": ["pen"]}, id="added")
    orders.job("cancelled").cancel()
    orders.job("retried").cancel()
    orders.job("retried").retry()
    orders.job("deleted").delete()
    for id in ("answered", "retried", "added"):
        orders.job(id).send("approval", True)
    packing.work(lambda job: {"label": job.step("box", str.upper, job.data)}, until_empty=True)
    print(json.dumps([raftstate.__file__, listed]))
"""
WAITING = "answered", "cancelled", "retried", "deleted", "exported"
KINDS = ["packing", "reset", "reset", "question", "answered", "end"]


@pytest.fixture
def released(tmp_path: Path) -> Callable[..., str]:
    """Runs Python with the release's code, and returns its output."""
    try:
        env, path, python, *_ = released_command(tmp_path / "released", UNTYPED)
    except FailedPreconditionError as error:
        pytest.skip(error.message)  # a copy without the git history
    return lambda *arguments: subprocess.check_output([env, path, python, "-P", *arguments], text=True)


def finish(store: raftstate.Client) -> None:
    JobDriver().run(store, shop.order, shop.pack)


def labels_and_kinds(job: raftstate.Job) -> tuple[list[str], list[str]]:
    return [box.label for box in job.result(0)], [each.kind for each in job.events() if each.kind != "token"]


def test_the_release_does_no_damage_to_typed_jobs(
    released: Callable[..., str], run: Run, tmp_path: Path
) -> None:
    url, file = f"embedded:{tmp_path}/store", tmp_path / "export.jsonl"
    packed = ["a box with a book"], KINDS
    with raftstate.connect(url, timeout=60) as store:
        orders = store.queue(shop.order)
        jobs = {id: orders.add(Order(("book",)), id=id) for id in WAITING}
        finish(store)
        orders.add(Order(("cup",)), id="packed by the release").send(APPROVAL, True)
        JobDriver().run(store, shop.order)

        source, listed = json.loads(released("-c", RELEASED, url))
        assert source.startswith(str(tmp_path / "released"))
        assert [listed[id] for id in WAITING] == [{"items": ["book"], "price": "9.90"}] * len(WAITING)
        released("-m", "raftstate.cli", "export", file, "--url", url)

        finish(store)
        assert labels_and_kinds(jobs["answered"]) == labels_and_kinds(jobs["retried"]) == packed
        assert labels_and_kinds(orders.job("added")) == (["a box with a pen"], KINDS)
        assert labels_and_kinds(orders.job("packed by the release")) == (["CUP"], ["packing", *KINDS[2:]])
        assert [*jobs["cancelled"].events()][-1].data.status == "cancelled"
        prefix = jobs["deleted"]._async._rows.key_in("deleted")
        assert not store.range(prefix, prefix + b"\xff").kvs

    assert run("import", file, "--url", f"embedded:{tmp_path}/copy").code == 0
    with raftstate.connect(f"embedded:{tmp_path}/copy", timeout=60) as store:
        job = store.queue(shop.order).job("exported")
        job.send(APPROVAL, True)
        finish(store)
        assert labels_and_kinds(job) == packed
