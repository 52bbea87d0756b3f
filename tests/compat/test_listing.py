"""0.5.0 knows no time rows. Both sides list the children of both alike, and the tools keep those rows."""

import json
import subprocess
import sys

import pytest

import raftstate
from chaos.live.released import released_command
from raftstate.errors import FailedPreconditionError
from raftstate.models.base.tuples import prefix_range

pytestmark = [pytest.mark.gate, pytest.mark.processes, pytest.mark.sqlite, pytest.mark.in_clear]

PROGRAM = """
import json, sys, raftstate
from raftstate.testing import JobDriver

GO = raftstate.Topic("go", int)

@raftstate.job
def page(job: raftstate.JobContext) -> None:
    job.set_labels({"book": "7"})
    job.receive(GO)

@raftstate.job
def book(job: raftstate.JobContext) -> None:
    for part in range(4):
        job.receive(GO, name=f"part {part}")
        for number in range(3):
            job.start(f"page {part} {number}", page)

def listed(**filters):
    found, after = [], None
    while jobs := list(store.queue(page).jobs(limit=2, after=after, **filters)):
        found, after = found + [[job.id, job.cursor] for job in jobs], jobs[-1].cursor
    return found

def all_lists():
    filters = {"owner": "ann"}, {"labels": {"book": "7"}}, {"topic": "go"}
    return [listed(newest_first=flag, **each) for each in filters for flag in (False, True)]

with raftstate.connect(sys.argv[1], timeout=60, keys=False) as store:
    before = all_lists()
    if before[0]:
        store.queue(page).job(before[0][1][0]).delete()
    store.queue(book).add(id="7", owner="ann").send(GO, 1)
    JobDriver().run(store, book, page)
    print(json.dumps([before, all_lists()]))
"""


def take_turn(python, url):
    """Delete a child, and add three. Return the lists before and after that."""
    return json.loads(subprocess.check_output([*python, "-c", PROGRAM, url]))


def time_rows(url):
    with raftstate.connect(url, timeout=60) as store:
        return len(store.range(*prefix_range(("queue", "page", "added"))).kvs)


def test_both_sides_list_the_same_jobs_with_the_same_cursors(tmp_path, run):
    try:
        release = released_command(tmp_path / "release", "23b75639")[:4]
    except FailedPreconditionError as error:
        pytest.skip(error.message)  # a copy without the git history
    url, lists = f"sqlite:///{tmp_path / 'store.db'}", [[]] * 6
    for python in [sys.executable], release, [sys.executable]:
        before, after = take_turn(python, url)
        assert before == lists
        lists = after
    assert [len(each) for each in lists] == [7] * 6
    assert run("upkeep", "--url", url).code == 0
    assert time_rows(url) == 2 * 4

    # The release's export is whole, and an import gives all children their time rows.
    export, copy = tmp_path / "export.jsonl", f"sqlite:///{tmp_path / 'copy.db'}"
    subprocess.run([*release, "-m", "raftstate", "export", export, "--url", url], check=True)
    assert time_rows(copy) == 0
    assert run("import", export, "--url", copy).code == 0
    assert time_rows(copy) == 2 * 7

    assert run("backup", tmp_path / "backup", "--url", copy).code == 0
    assert run("restore", tmp_path / "backup", tmp_path / "restored").code == 0
    restored = f"embedded:{tmp_path / 'restored'}"
    assert time_rows(restored) == 2 * 7
    assert take_turn(release, restored)[0] == lists
