"""Markup, line breaks and escapes in users' text stay text, in the output of every command."""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path

import pytest

import raftstate
from raftstate.cli.app import app
from tests.support import threads
from tests.support.commands import Run

TEXT = "[red]a[/b]:smile:\nFORGED\x1b[2J\x9b\u202e\r"
MARKUP = "[red]a[/b]:smile:"
STATES = {TEXT: {TEXT: TEXT}}

SHOWING = (
    "put X X",
    "range --prefix X",
    "scan --prefix X",
    "get X --json",
    "watch X --revision 1 --count 1",
    "workflow list",
    "workflow recent",
    "workflow show X",
    "workflow timeline X",
    "workflow diff X first",
    "workflow restore X",
    "workflow events X",
    "workflow verify X",
    "workflow fork X XX",
    "workflow prune X --keep 1",
    "workflow delete XX",
    "thread list",
    "thread show X",
    "thread history X",
    "conversation list",
    "conversation show X",
    "conversation erase X",
    "agent list",
    "agent show X",
    "agent draw X",
    "agent draw X --svg",
    "agent stats",
    "agent metrics",
    "agent send X X",
    "agent history X",
    "agent back X",
    "agent hand-over X XX",
    "agent delete XX",
    "queue list",
    "queue metrics",
    "queue show",
    "queue show X X",
    "queue timeline X X",
    "queue add X 1 --id XX --delay 3600",
    "queue send X XX X 1",
    "queue wake X XX",
    "queue run-now X XXX",
    "queue cancel X XX XXX",
    "queue retry X X --dry-run",
    "queue retry X X",
    "queue held X",
    "queue pause X",
    "queue resume X",
    "queue limits X --limit 5",
    "queue work builtins:repr --queue X --retries 0 --until-empty",
    "session list",
    "session end --owner X",
    "memory list",
    "memory add X XX",
    "memory show X",
    "memory search X FORGED",
    "memory history X ID",
    "memory update X ID XXX",
    "memory reembed X --embed tests.models.memory.memories:embed",
    "memory forget X ID",
    "export X",
    "import X --replace --log",
    "memory erase X",
    "delete X",
)
"""X stands for the text, and ID for a memory's id."""


def fail(job) -> None:
    job.log(TEXT)
    job.step(TEXT, lambda: TEXT)
    raise ValueError(TEXT)


def fill(store: raftstate.Client) -> str:
    """Put the text wherever a program can. Return the id of a memory."""
    flow = store.workflow(TEXT)
    flow.checkpoint({}, tag="first")
    flow.checkpoint({TEXT: TEXT}, {TEXT: TEXT}, tag=TEXT, events=[{"type": TEXT, "data": TEXT}])
    with suppress(ValueError), flow.claim() as claimed:
        claimed.step(TEXT, lambda: TEXT)
        raise ValueError(TEXT)
    store.conversation(TEXT, owner=TEXT).append(TEXT)
    store.conversation(TEXT).append({"role": TEXT, "content": TEXT})
    for name in TEXT, TEXT * 2:
        store.agent(name, states=STATES).send(TEXT, {TEXT: TEXT})
    queue = store.queue(TEXT, retries=0)
    queue.add({TEXT: TEXT}, id=TEXT, owner=TEXT, labels={"a": TEXT})
    queue.work(fail, until_empty=True)
    queue.add(1, id=TEXT * 3, cron="0 0 29 2 *")
    with store.session() as session:
        session.log_in(TEXT)
        session[TEXT] = TEXT
    return store.memory(TEXT).add(TEXT, kind=TEXT).id


def check(shown: str, what: str) -> None:
    assert set(shown).isdisjoint("\x1b\x9b\u202e\r"), (what, shown)
    assert not [line for line in shown.splitlines() if line.startswith("FORGED")], (what, shown)
    if "draw" not in what:  # Mermaid has its own escapes
        assert shown.count(MARKUP) >= shown.count("FORGED"), (what, shown)


def test_every_command_of_the_models_is_tried() -> None:
    for model in ("workflow", "thread", "conversation", "agent", "queue", "session", "memory"):
        tried = {words[1] for words in map(str.split, SHOWING) if words[0] == model}
        assert tried == set(app.get_command(None, model).commands), model


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="the text is also the name of a file")
def test_users_text_stays_text(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))  # `queue work` adds to it
    monkeypatch.chdir(tmp_path)
    Path(TEXT).parent.mkdir()
    url = f"sqlite:///{tmp_path}/state.db"
    monkeypatch.setenv("RAFTSTATE_URL", url)
    with raftstate.connect(timeout=60) as store:
        memory = fill(store)
    threads.store(url, TEXT, TEXT)
    for command in SHOWING:
        words = [
            TEXT * len(word) if set(word) == {"X"} else memory if word == "ID" else word
            for word in command.split()
        ]
        done = run(*words, "--timeout", 60)
        check(done.out.decode() + done.err, command)
        assert done.code == 0, (command, done.err)
    for command in ("get", "workflow show", "thread show", "conversation show", "agent show"):
        refused = run(*command.split(), TEXT * 3)
        assert (refused.code, "FORGED" in refused.err) == (1, True), command
        check(refused.err, command)
    assert "FORGED" in caplog.text
    check(caplog.text, "the log")
