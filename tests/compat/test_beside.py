"""Programs of the last release add, answer, delete and run jobs beside this code, and none is lost."""

from __future__ import annotations

import asyncio
import subprocess
import time

import pytest

import raftstate
from chaos.live.released import released_command
from raftstate.errors import FailedPreconditionError
from raftstate.models.base.tuples import prefix_range, unpack
from raftstate.testing import JobDriver
from tests.compat import messages
from tests.compat.releases import NEWEST
from tests.compat.with_models import ROOT
from tests.models.queue.concerns import add_held
from tests.support.waiting import until

pytestmark = [pytest.mark.gate, pytest.mark.processes, pytest.mark.sqlite]
limits = pytest.mark.parametrize("limits", [{}, {"limit": 2, "limit_per_key": 1}], ids=["free", "by key"])

BEGIN = """
import sys, raftstate
assert "released" in raftstate.__file__
store = raftstate.connect(sys.argv[1], timeout=60)
queue = store.queue("q")
"""
ADD = """
queue.add(id="plain")
queue.add(id="owned", owner="ann")
queue.add(id="keyed", key="k", delay=0.1)
queue.add(id="first", group="g", owner="ann")
queue.add(id="second", group="g", owner="ann")
queue.send_or_add("sent", "event", "hello")
"""
IDS = "plain", "owned", "keyed", "first", "second"


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    try:
        env, path, python, *_ = released_command(tmp_path_factory.mktemp("released") / NEWEST, NEWEST)
    except FailedPreconditionError as error:
        pytest.skip(error.message)  # a copy without the git history
    return [env, f"{path}:{ROOT}", python, "-P", "-c"]


@pytest.fixture
def release(python, url):
    """Runs some lines with the release's code."""
    return lambda code: subprocess.run([*python, f"{BEGIN}{code}\nstore.close()", url], check=True)


def answer(job):
    return job.receive("event") if job.id in ("sent", "parked") else job.id


def results(queue):
    return {job.id: job.result(60) for job in queue.jobs()}


def lists(store):
    found = {unpack(row.key)[2] for row in store.range(*prefix_range(("queue", "q")), keys_only=True)}
    return found - {"record", "of", "owner", "workers"}


@limits
def test_a_worker_that_is_running_takes_the_jobs_that_the_release_adds_and_wakes(store, release, limits):
    queue = store.queue("q", **limits)
    queue.add(id="parked", owner="bob")
    with queue.worker(answer, ttl=2):
        until(lambda: queue.job("parked").waiting_for)
        release(f'{ADD}queue.send_or_add("parked", "event", "woken")')
        assert results(queue) == {id: id for id in IDS} | {"sent": "hello", "parked": "woken"}
    assert {job.tries for job in queue.jobs()} == {1}


@limits
def test_the_release_runs_the_jobs_of_this_code_and_upkeep_deletes_what_it_leaves(store, release, limits):
    queue = store.queue("q", **limits)
    exec(ADD)
    for id in ("cancelled", "deleted"):
        queue.add(id=id, owner="bob")
    release("""
queue.job("cancelled").cancel()
queue.job("deleted").delete()
queue.work(lambda job: job.receive("event") if job.id == "sent" else job.id, until_empty=True)
""")
    assert queue.job("cancelled").status == "cancelled"
    queue.job("cancelled").delete()
    assert results(queue) == {id: id for id in IDS} | {"sent": "hello"}
    store.upkeep()
    assert lists(store) == {"ended", "newest"}
    assert store.range(*queue._async._rows.span("newest", "record")).count == len(results(queue))


def test_the_newest_jobs_include_those_that_the_release_has_added_or_replaced(store, release, url):
    def newest(**filters):
        with raftstate.connect(url) as client:
            return [job.id for job in client.queue("q").jobs(newest_first=True, **filters)]

    for id in ("replaced", "deleted", "kept"):
        store.queue("q").add(id=id, owner="ann", labels={"shop": "eu"})
        time.sleep(0.002)
    release("""
queue.job("deleted").delete()
queue.add(id="added", owner="ann", labels={"shop": "eu"})
import time; time.sleep(0.002)
queue.add(id="replaced", owner="ann", labels={"shop": "eu"}, replace=True)
""")
    for _ in range(2):
        assert (
            newest() == newest(owner="ann") == newest(labels={"shop": "eu"}) == ["replaced", "added", "kept"]
        )
        store.upkeep()
    assert store.range(*prefix_range(("queue", "q", "newest"))).count == 3 * 3


def test_this_code_runs_no_job_that_the_release_has_cancelled_under_limits_by_key(store, release):
    queue = store.queue("q", fair=True)
    for id in ("cancelled", "deleted", "stays"):
        queue.add(id=id, owner="ann")
    release('queue.job("cancelled").cancel(); queue.job("deleted").delete()')
    JobDriver().run({queue: answer})
    assert {job.id: job.status for job in queue.jobs()} == {"cancelled": "cancelled", "stays": "done"}
    assert lists(store) == {"ended", "newest"}


@pytest.mark.parametrize("sides", ["rnr", "rnn", "nnr", "nrn", "rrn"])
def test_a_message_in_time_wins_and_is_read_once(release, url, sides):
    for action, side in zip(("park", "send", "work"), sides, strict=True):
        if side == "r":
            release(
                f"import asyncio, tests.compat.messages as m; asyncio.run(m.act(sys.argv[1], {action!r}))"
            )
        else:
            asyncio.run(messages.act(url, action))
    assert messages.results(url) == {id: [7, None] for id in messages.JOBS}


def test_a_rollback_to_the_release_frees_a_job_that_this_code_has_held(store, release):
    """It takes the step of the manual: the release looks for held jobs only in a queue with stored limits."""
    [job] = add_held(store, "j")
    release("""
import contextlib
from tests.models.queue.concerns import invoice
store.queue(invoice).resume()
with store.worker(invoice), contextlib.suppress(raftstate.JobFailedError):
    store.queue(invoice).job("j").result(60)
""")
    job.refresh()
    assert (job.status, job.waiting_for) == ("cancelled", ())


def test_a_forget_by_the_release_leaves_no_copy_of_a_job(store, release):
    store.queue("q", fair=True).add("secret", owner="ann")
    release('store.forget("ann", plain=True); store.upkeep()')
    assert [unpack(row.key)[:3] for row in store.scan() if b"secret" in row.value] == []
