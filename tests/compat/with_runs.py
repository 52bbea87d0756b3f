"""Stores a child and a scheduled run whose steps have failed, with the raftstate that is on the path:

    python tests/compat/with_runs.py tests/compat/COMMIT

It writes `runs.tar.xz` into that folder, with:

    state.db        a SQLite store in which both wait for their next try
    export.jsonl    its export
    found.json      the idempotency keys that their steps had, and when each job was created
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import raftstate


def make(folder: Path) -> None:
    url = f"sqlite:///{folder / 'state.db'}"
    keys = {}

    def charge(job_id: str) -> None:
        keys[job_id] = raftstate.idempotency_key()
        raise ConnectionError

    def order(job: raftstate.Job) -> None:
        time.sleep(1)  # so the child's time is not its parent's
        job.start("pay", "payment")

    with raftstate.connect(url, timeout=60) as store:
        payments = store.queue("payment", retries=0)
        store.queue("order").add()
        store.queue("order").work(order, until_empty=True)
        schedule = payments.add(id="often", cron="*/5 * * * * *")
        with payments.worker(lambda job: job.step("charge", lambda: charge(job.id))):
            while len(keys) < 2:
                time.sleep(0.1)
        schedule.delete()
        payments.retry_all()
        times = {job.id: job.created_at.isoformat() for job in payments.jobs()}
    assert len(times) == 2, times
    assert keys.keys() == times.keys(), keys
    command = [sys.executable, "-P", "-m", "raftstate", "export", folder / "export.jsonl", "--url", url]
    subprocess.run(command, check=True)
    (folder / "found.json").write_text(json.dumps({"keys": keys, "times": times}))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        Path(scratch, "runs").mkdir()
        make(Path(scratch, "runs"))
        archive = ["tar", "--owner=0", "--group=0", "--numeric-owner", "-C", scratch, "-I", "xz -9e"]
        subprocess.run([*archive, "-cf", Path(sys.argv[1]).absolute() / "runs.tar.xz", "runs"], check=True)
