"""Runs every example as its first lines describe, and checks its output."""

from __future__ import annotations

import importlib
import subprocess
import sys
from pathlib import Path

import pytest

import raftstate
from tests.system.docs.pages import EXAMPLES

PRINTED = {
    "transactions.py": ["accounts/ann", "total 200"],
    "fenced_lock.py": [
        "printed: page of the first holder",
        "printed: page of the second holder",
        "the printer refused the stale token",
        "a stale holder's transaction was done: False",
        "the holder's transaction was done: True",
    ],
    "chat.py": ["answered", "was too late", "1 user hi", "2 assistant 1 messages read"],
    "durable_pipeline.py": ["killed the worker", "result: {'lines': 3600}", "8 files were loaded, "],
    "resumable_watch.py": [
        "a first reader saw 2 changes, and was stopped",
        "the next one saw 3 more",
        "counts: {'queued': 3, 'done': 1}",
    ],
    "langgraph_agent.py": [
        "killed the worker",
        "answer: What was read? 6 pages, the last one: page 6 says 36",
        "the steps that are stored: raftstate workflow timeline question-7 --url raftstate://",
        "  6     answer",
    ],
    "refund.py": [
        "order-7 waits for children 'packed': killed the worker and the leader",
        "order-7 waits for message 'approval': killed the worker and the leader",
        "order-7 waits for sleep 'cool off': killed the worker and the leader",
        "order-7: shipped a box with a book",
        "order-8 waits for message 'approval': killed the worker and the leader",
        "order-8: refunded",
        "each step ran once: True",
    ],
    "shop.py": [
        "killed the web server",
        "killed the worker",
        "killed the leader",
        "eve: 6 books, 6 answers, each once and in order: True",
        "ann is logged out everywhere: True",
    ],
    "support_desk.py": [
        "the browser reloads after",
        "killed the worker",
        "(the conversation is now with human of case-7)",
        "Bob: Invoice 7 is refunded.",
        "billing of case-7: invoice, unsure, hand over, approved",
        "the browser shows each message once: True",
    ],
    "discovery.py": [
        "killed the cluster's leader",
        "registered: web-1, web-2, web-3, each with 3 to 4 workers",
        "the majority is gone for two TTLs",
        "the mirror still lists 3 services",
        "campaigns again",
        "killed the scheduler",
        "each with 5 to 6 workers",
        "none by a scheduler after its successor: True",
    ],
    "grow.py": [
        "n2 has caught up, and votes",
        "n3 has caught up, and votes",
        "killed n1",
        "acknowledged writes lost: 0",
        "written twice: 0",
        "the watch saw each of them once, in order: True",
    ],
}
NEEDS = {"langgraph_agent.py": ("langgraph", "langgraph.graph")}
"""What an example needs besides raftstate: the extra, and a module that it installs."""


def test_every_example_has_a_test() -> None:
    assert {path.name for path in EXAMPLES.glob("*.py")} == set(PRINTED)


@pytest.mark.slow
@pytest.mark.parametrize("name", PRINTED)
def test_an_example_prints_the_expected_lines(name: str) -> None:
    if name in NEEDS:
        extra, module = NEEDS[name]
        pytest.importorskip(module, reason=f"pip install '.[{extra}]'")
    ended = subprocess.run(
        [sys.executable, EXAMPLES / name], capture_output=True, text=True, timeout=180, check=False
    )
    assert ended.returncode == 0, ended.stderr
    lines = ended.stdout
    for promised in PRINTED[name]:
        assert promised in lines
    assert ended.stderr == ""


@pytest.mark.slow
def test_the_agent_continues_after_a_step_whose_writes_were_stored_and_its_checkpoint_was_not(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("langgraph.graph", reason="pip install '.[langgraph]'")
    from raftstate.integrations.langgraph import RaftSaver

    monkeypatch.syspath_prepend(EXAMPLES)
    example = importlib.import_module("langgraph_agent")
    url = f"embedded:{tmp_path}"

    class Killed(RaftSaver):
        def put(self, config, checkpoint, metadata, new_versions):
            if metadata["step"] == 3:
                raise KeyboardInterrupt
            return super().put(config, checkpoint, metadata, new_versions)

    with Killed(url) as saver, pytest.raises(KeyboardInterrupt):
        example.agent(saver).invoke({"question": "What was read?"}, example.THREAD, durability="sync")
    assert capsys.readouterr().out.count("reading page") == 3
    example.work(url)
    assert capsys.readouterr().out.splitlines() == [
        "reading page 4",
        "reading page 5",
        "reading page 6",
        "answer: What was read? 6 pages, the last one: page 6 says 36",
    ]


@pytest.mark.slow
def test_the_support_desk_answers_any_visitor_and_forgets_a_customer_with_her_agents(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(EXAMPLES)
    example = importlib.import_module("support_desk")
    monkeypatch.setattr(example, "model", lambda messages, facts: ["Yes."])
    asked = {
        "guest": (None, "Hello"),
        "no number": ("ann", "My invoice is wrong."),
        "number": ("ann", "Invoice 7 was billed twice."),
    }

    keys = raftstate.Keyring(lambda name: bytes(32), "test")
    with raftstate.connect(f"embedded:{tmp_path}", keys=keys) as store:
        for case, (owner, text) in asked.items():
            store.conversation(case, owner=owner).append({"role": "user", "content": text}, pending=True)
        example.work(store)
        assert list(store.conversations(pending=True)) == []
        assert store.agent("billing of number").data() == {"invoice": 7}

        store.forget("ann")
        assert list(store.agents()) == []
