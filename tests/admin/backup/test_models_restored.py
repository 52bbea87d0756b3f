"""Models are whole, and in their order, after `restore --into` has written their rows again."""

from __future__ import annotations

from pathlib import Path

import pytest

import raftstate
from tests.support.commands import Run

NAMES = ["zebra", "apple", "mango"]
"""Their order is not that of their keys."""


@pytest.mark.gate
def test_models_keep_their_order(tmp_path: Path, run: Run) -> None:
    first, second = (f"embedded:{tmp_path / name}" for name in ("first", "second"))
    with raftstate.connect(first, timeout=60) as store, store.session(None) as session:
        session["cart"] = NAMES
        for name in NAMES:
            store.queue("q").add(name, id=name)
            store.conversation("c").append(name, id=name)
            store.memory("ann").add(name)
            with store.workflow("w").claim(ttl=600) as work:
                work.step(name, str, name)
                work.checkpoint({"name": name})
    assert run("backup", tmp_path / "backup", "--url", first).code == 0
    assert run("restore", tmp_path / "backup", "--into", second, "--prefix", "").code == 0
    with raftstate.connect(second, timeout=60) as store, store.session(session.id) as again:
        ran = []
        store.queue("q").work(lambda job: ran.append(job.data), ttl=600, until_empty=True)
        assert (ran, again["cart"]) == (NAMES, NAMES)
        assert [message.content for message in store.conversation("c").messages()] == NAMES
        assert [each.text for each in store.memory("ann").recent()] == NAMES[::-1]
        assert [step.name for step in store.workflow("w").steps()] == NAMES
        assert store.workflow("w").restore().state == {"name": "mango"}
