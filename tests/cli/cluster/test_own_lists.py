"""A user with the right to one queue, workflow, thread or owner's memories can list it."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import raftstate
from raftstate.testing import LocalCluster
from tests.support import threads
from tests.support.commands import Run

KINDS = ("queue", "workflow", "graph", "memory")
LISTS = (
    "queue list",
    "queue show",
    "workflow list",
    "workflow recent",
    "thread list",
    "memory list",
)


@pytest.mark.slow
def test_lists_show_what_the_user_may_read(tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    with LocalCluster(tmp_path / "cluster", nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        owner = (cluster.nodes[0].data / "data" / "owner-token").read_text().strip()
        with raftstate.connect(cluster.url, token=owner, timeout=60) as root:
            for name in ("ann", "anna", "cleo", "dora"):
                root.queue(name).add("hello", labels={"order": "17"})
                root.workflow(name).checkpoint(1)
                root.memory(name).add("likes tea")
                threads.store(cluster.url, name)
            rights = [rf"r \x07{kind}\x00\x07{name}" for kind in KINDS for name in (r"ann\x00", "d")]
            root.set_role("bob", [*rights, r"r \x07log\x00", r"r \x07queue\x00\x07cleo\x00\x07record"])
            monkeypatch.setenv("RAFTSTATE_TOKEN", root.add_user("bob", ["bob"]))
            root.add_user("root", ["admin"])
        monkeypatch.setenv("RAFTSTATE_URL", cluster.url)

        with raftstate.connect(timeout=60) as bob:
            assert [job.queue for job in bob.jobs(labels={"order": "17"})] == ["ann", "dora"]
        for command in LISTS:
            done = run(*command.split(), "--json", "--timeout", 60)
            assert done.code == 0, (command, done.err)
            listed = [json.loads(line) for line in done.out.splitlines()]
            shown = [name for name in ("ann", "anna", "cleo", "dora") if f"'{name}'" in repr(listed)]
            assert (len(listed), shown) == (2, ["ann", "dora"]), command

        # An export must have everything, or fail.
        for model in ("jobs", "workflows", "workflows --owner ann", "threads", "memories"):
            refused = run("export", tmp_path / "all.jsonl", "--model", *model.split(), "--timeout", 60)
            assert (refused.code, "user bob lacks the right" in refused.err) == (1, True), (model, refused)
