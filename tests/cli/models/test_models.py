"""Tests `raftstate workflow` and `raftstate conversation`."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest

import raftstate
from tests.models.older import Clock
from tests.support import threads
from tests.support.commands import Run


@pytest.fixture
def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    url = f"embedded:{tmp_path / 'store'}"
    monkeypatch.setenv("RAFTSTATE_URL", url)
    return url


@pytest.mark.gate
def test_workflow_list_show_prune_and_delete(run: Run, url: str) -> None:
    long = "w" * 300
    with raftstate.connect(url) as store:
        with store.workflow("a").claim() as claimed:
            claimed.step("second name", lambda: 1)
            claimed.step("first", lambda: {"x": 1})
            for number in range(5):
                claimed.checkpoint({"number": number})
        store.workflow(long).checkpoint(1)
    assert run("workflow", "list").out.decode().split() == [long, "a"]
    with raftstate.connect(url) as store, store.workflow("v" * 300).claim() as claimed:
        assert set(store.workflows()) == {long, "a", "v" * 300}  # its run has the full name
        claimed.step("first", lambda: 1)
        claimed.delete()
    code, out, err = run("workflow", "show", "a")
    assert (code, err) == (0, "")
    lines = out.decode().splitlines()
    assert lines[0] == "claimed by nobody"
    assert [line.split("  ")[0].strip() for line in lines[1:4]] == ["step", "second name", "first"]
    shown = json.loads(run("workflow", "show", "a", "--limit", "2", "--json").out)
    assert [step["name"] for step in shown["steps"]] == ["second name", "first"]
    assert len(shown["checkpoints"]) == 2
    assert "--keep 10, or --older-than-days 30" in run("workflow", "prune", "a").err
    assert int(json.loads(run("workflow", "prune", "a", "--keep", "1", "--json").out)["deleted"]) >= 3
    assert run("workflow", "delete", "a").code == 0
    assert json.loads(run("workflow", "list", "--json").out) == long


@pytest.mark.gate
def test_a_failed_workflow_is_listed_and_shows_its_traceback(run: Run, url: str) -> None:
    with raftstate.connect(url) as store:
        with pytest.raises(ZeroDivisionError), store.workflow("bad").claim() as claimed:
            claimed.step("divide", lambda: 1 / 0)
        store.workflow("good").checkpoint(1)
    error = "ZeroDivisionError: division by zero"
    assert run("workflow", "list", "--outcome", "failed").out == b"bad\n"
    recent = map(json.loads, run("workflow", "recent", "--json").out.splitlines())
    assert [(each["name"], each["error"]) for each in recent] == [("good", None), ("bad", error)]
    shown = run("workflow", "show", "bad").out.decode().splitlines()
    assert shown[-1] == f"    {error}"
    assert f"step 'divide' failed: {error}" in shown
    frames = [line.rpartition(" in ")[2] for line in shown if line.startswith("      File ")]
    assert frames == ["test_a_failed_workflow_is_listed_and_shows_its_traceback", "<lambda>"]
    last = json.loads(run("workflow", "timeline", "bad", "--json").out.splitlines()[-1])
    assert (last["what"], last["name"], last["error"]) == ("run", "failed", error)


@pytest.mark.gate
def test_workflows_checkpoints_and_events_are_filtered(run: Run, url: str) -> None:
    with raftstate.connect(url) as store:
        store.workflow("a").checkpoint(1, {"status": "done", "tries": 2}, tag="t")
        store.workflow("b").checkpoint(1, {"status": "done"})
        store.workflow("b").checkpoint(2, {"status": "failed"})
        for kind, order in [("paid", "o1"), ("sent", "o1"), ("paid", "o2")]:
            store.workflow("b").events.append(kind, {"n": 1}, correlation_id=order)
    assert run("workflow", "list", "--tag", "t").out == b"a\n"
    assert run("workflow", "list", "--metadata", "status=done", "--metadata", "tries=2").out == b"a\n"
    assert run("workflow", "list", "--status", "idle", "--since", "2d").out == b"a\nb\n"
    assert run("workflow", "list", "--status", "running").out == b""
    assert run("workflow", "list", "--until", "2020-01-12").out == b""
    shown = json.loads(run("workflow", "show", "b", "--metadata", "status=done", "--json").out)
    assert [each["metadata"] for each in shown["checkpoints"]] == [{"status": "done"}]
    found = run("workflow", "events", "b", "--type", "paid", "--correlation-id", "o2", "--json").out
    assert json.loads(found)["position"] == 3
    _, line = run("workflow", "events", "b", "--type", "sent").out.decode().splitlines()
    assert line.split()[3:] == ["sent", "o1", '{"n":', "1}"]
    assert "--since takes a time such as" in run("workflow", "list", "--since", "monday").err
    assert "--metadata takes KEY=VALUE" in run("workflow", "list", "--metadata", "done").err


def test_the_newest_conversations_and_upkeep(run: Run, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock(monkeypatch)
    with raftstate.connect(url) as store:
        for name, day in [("a", 1), ("b", 3), ("c", 2)]:
            chat = store.conversation(name, owner="ann", title=name.upper(), keep=day)
            chat._async._now = partial(datetime, 2020, 1, day, tzinfo=UTC)
            chat.append("hi")

    def titles(*options: str) -> list[str]:
        lines = run("conversation", "list", "--json", *options).out.splitlines()
        return [json.loads(line)["title"] for line in lines]

    assert titles("--owner", "ann", "--newest", "2") == ["B", "C"]
    assert titles("--owner", "ann", "--newest", "1", "--until", "2020-01-03") == ["C"]
    assert titles("--since", "2020-01-02T01:00+01:00") == ["B", "C"]
    assert "--newest needs --owner" in run("conversation", "list", "--newest", "2").err
    clock.tick(2)
    assert titles() == ["B"]
    assert json.loads(run("upkeep", "--json").out)["conversations"] == 2


@pytest.mark.gate
def test_conversation_list_show_and_erase(run: Run, url: str) -> None:
    with raftstate.connect(url) as store:
        store.conversation("c", owner="ann").append({"role": "user", "content": "h\u00e4"}, id="m1")
        store.conversation("c").append("plain", pending=True)
        store.conversation("c").fork("d", owner="bob")
    lines = run("conversation", "list").out.decode().splitlines()
    assert [line.split()[:4] for line in lines] == [
        ["conversation", "owner", "messages", "pending"],
        ["c", "ann", "2", "1"],
        ["d", "bob", "2", "0"],
    ]
    listed = json.loads(run("conversation", "list", "--pending", "--json").out)
    assert (listed.pop("last_at")[:2], listed) == (
        "20",
        {"name": "c", "owner": "ann", "messages": 2, "pending": 1, "title": None},
    )
    assert json.loads(run("conversation", "list", "--owner", "bob", "--json").out)["name"] == "d"
    lines = run("conversation", "show", "c").out.decode().splitlines()
    assert lines[0].endswith('{"role": "user", "content": "h\u00e4"}')
    assert lines[1].endswith("plain")
    assert json.loads(run("conversation", "show", "c", "--limit", "1", "--json").out)["position"] == 2
    assert json.loads(run("conversation", "show", "c", "--before", "2", "--json").out)["id"] == "m1"
    assert run("conversation", "erase", "d").out == b"c still has some of its messages\n"
    assert json.loads(run("conversation", "erase", "c", "--forks", "--json").out) == {"shared_with": []}
    assert run("conversation", "list").out == b""


@pytest.mark.gate
def test_workflow_timeline_diff_restore_fork_and_verify(run: Run, url: str) -> None:
    with raftstate.connect(url) as store, store.workflow("a").claim() as claimed:
        claimed.step("load", lambda: 1)
        first = claimed.checkpoint({"files": ["x"], "at": b"\x00"}, tag="loaded")
        claimed.checkpoint({"files": ["x", "y"], "at": b"\x00"})
    told = [line.split()[2:] for line in run("workflow", "timeline", "a").out.decode().splitlines()]
    assert told[1:] == [
        ["step", "load", "1", "bytes"],
        ["checkpoint", first.id, "loaded"],
        told[3],
        ["run", "done"],
    ]
    lines = run("workflow", "timeline", "a", "--json").out.splitlines()
    assert [json.loads(line)["what"] for line in lines] == ["step", "checkpoint", "checkpoint", "run"]
    assert run("workflow", "diff", "a", "loaded").out == b"+ files[1]: 'y'\n"
    assert json.loads(run("workflow", "diff", "a", "loaded", "--json").out) == {
        "path": ["files", 1],
        "kind": "added",
        "old": None,
        "new": "y",
    }
    _, shown, said = run("workflow", "restore", "a", "--tag", "loaded", "--save")
    newest = json.loads(run("workflow", "show", "a", "--json").out)["checkpoints"][0]["id"]
    assert said.startswith(f"raftstate: saved checkpoint {first.id} again, as the newest: {newest}\n")
    assert run("workflow", "restore", "a").err == ""
    assert json.loads(shown) == json.loads(run("workflow", "restore", "a", "--json").out)
    assert json.loads(shown) == {"files": ["x"], "at": "AA=="}
    assert run("workflow", "fork", "a", "b", "--id", first.id).code == 0
    assert run("workflow", "list").out == b"a\nb\n"
    forked = json.loads(run("workflow", "fork", "a", "d", "--tag", "loaded", "--json").out)
    shown = json.loads(run("workflow", "show", "d", "--json").out)
    assert forked == {"name": "d", "checkpoint": shown["checkpoints"][0]["id"]}
    assert json.loads(run("workflow", "delete", "d", "--json").out) == {"deleted": "d"}
    assert run("workflow", "verify", "a") == (0, b"", "")
    with raftstate.connect(url) as store:
        store.put(store.workflow("a")._async._rows.key(first.id), b"junk")
    code, out, _ = run("workflow", "verify", "a")
    assert (code, f"checkpoint {first.id} is not readable" in out.decode()) == (1, True)
    assert run("workflow", "prune", "a", "--older-than-days", "1").out == b"0 checkpoints deleted\n"
    # The newest checkpoint needs the damaged one, which may still be repaired. So both are kept.
    assert run("workflow", "prune", "a", "--with-tagged", "--keep", "1").out == b"1 checkpoints deleted\n"


@pytest.mark.gate
def test_special_characters_in_names_and_messages_are_escaped(run: Run, url: str) -> None:
    step = "load [/data] [bold] :smile:"
    with raftstate.connect(url) as store:
        with store.workflow("a\nb").claim() as claimed:
            claimed.step(step, lambda: 1)
        store.conversation("a\nb").append("two\nlines \x1b[31m")
    assert step in run("workflow", "show", "a\nb").out.decode()
    assert run("workflow", "list").out == b"a\\nb\n"
    assert run("conversation", "list").out.splitlines()[1].strip().startswith(b"a\\nb ")
    assert run("conversation", "show", "a\nb").out.endswith(b"  two\\nlines \\x1b[31m\n")


@pytest.mark.slow
def test_a_thread_of_langgraph_is_shown_without_langgraph(run: Run, url: str) -> None:
    threads.store(url, "t")
    program = "import sys; sys.modules['langgraph'] = None; from raftstate.cli import main; main()"
    command = [sys.executable, "-c", program, "thread", "show", "t", "--url", url]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    assert lines[0].startswith("interrupted, at checkpoint ")
    assert lines[1:] == [
        "user: Please refund order 1187.",
        'assistant: I will look it up. {"tool_calls": [{"name": "look_up", "args": {"order": 1187}}]}',
        "tool: charged 84.00, listed at 48.00",
        "refund = 36",
        'approve asks {"question": "Refund 36 €?"}',
        "next: approve",
    ]
    assert [json.loads(line)["thread_id"] for line in run("thread", "list", "--json").out.splitlines()] == [
        "t"
    ]
    told = run("thread", "history", "t").out.decode()
    assert re.findall(r" (agent|tools|approve) +(\w+)", told) == [
        ("agent", "assistant"),
        ("tools", "tool"),
        ("tools", "refund"),
        ("approve", "asks"),
    ]
    steps = map(json.loads, run("workflow", "timeline", "t", "--json").out.splitlines())
    assert [(each["step"], each["nodes"]) for each in steps] == [
        (0, ["agent"]),
        (1, ["tools"]),
        (2, ["approve"]),
    ]
    for command in ("show", "history"):
        assert run("thread", command, "none") == (1, b"", "raftstate: there is no thread 'none'\n")


@pytest.mark.gate
def test_an_unknown_name_is_an_error(run: Run, url: str) -> None:
    with raftstate.connect(url) as store:
        store.workflow("a").events.append("begun")
        store.conversation("c").append("hi")
    told = "raftstate: there is no workflow 'b'; `raftstate workflow list` shows the names\n"
    for command in ("show", "timeline", "verify", "restore", "prune", "delete"):
        assert run("workflow", command, "b") == (1, b"", told)
    assert run("workflow", "restore", "a") == (1, b"", "raftstate: workflow 'a' has no checkpoint\n")
    told = "raftstate: there is no conversation 'd'; `raftstate conversation list` shows the names\n"
    assert run("conversation", "show", "d") == (1, b"", told)
    assert run("conversation", "erase", "d") == (
        0,
        b"",
        told,
    )  # no error: it may complete an interrupted erasure
    assert run("workflow", "delete", "a").err == run("conversation", "erase", "c").err == ""
