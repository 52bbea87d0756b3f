"""The steps of a stored child or scheduled run keep their idempotency keys, also through an export."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import raftstate
from tests.compat import held
from tests.compat.releases import with_file
from tests.support.commands import Run

pytestmark = pytest.mark.sqlite


@pytest.mark.parametrize("release", with_file("runs.tar.xz"), ids=lambda path: path.name)
@pytest.mark.parametrize("source", ["store", "stored export", "new export"])
def test_such_jobs_keep_their_keys_and_times(release: Path, source: str, tmp_path: Path, run: Run) -> None:
    folder = held.unpack(release / "runs.tar.xz", tmp_path)
    url = f"sqlite:///{folder / 'state.db'}"
    if source == "new export":
        (folder / "export.jsonl").unlink()
        assert run("export", folder / "export.jsonl", "--url", url).code == 0
    if source != "store":
        url = f"sqlite:///{folder / 'imported.db'}"
        assert run("import", folder / "export.jsonl", "--url", url).code == 0
    keys = {}

    def pay(job: raftstate.Job) -> None:
        keys[job.id] = job.step("charge", raftstate.idempotency_key)

    with raftstate.connect(url, timeout=60) as store:
        times = {job.id: job.created_at.isoformat() for job in store.queue("payment").jobs()}
        store.queue("payment").work(pay, until_empty=True)
    assert {"keys": keys, "times": times} == json.loads((folder / "found.json").read_text())
