"""Control characters in users' data, and `~` in the environment."""

from __future__ import annotations

from pathlib import Path

import pytest

import raftstate
from raftstate.client.connection.token import token_from
from raftstate.config.sources import environment
from tests.support.commands import Run

TEXT = "a\x1b[2J\x9b2J\u202eb\r"


@pytest.mark.gate
def test_control_characters_never_reach_the_terminal(run: Run, tmp_path: Path) -> None:
    url = f"embedded:{tmp_path}"
    with raftstate.connect(url, timeout=60) as store:
        store.conversation("c").append({"content": TEXT})
        store.queue("q").add({TEXT: TEXT}, id="7")
        store.workflow("w").checkpoint({"a": TEXT}, tag=TEXT, events=[{"type": TEXT, "data": [TEXT]}])
        store.agent("a", states={TEXT: {TEXT: TEXT}}).send(TEXT, {"a": TEXT})
        store.memory("m").add(TEXT, kind=TEXT)
        for command in (
            "conversation show c",
            "queue show q 7",
            "workflow show w",
            "workflow events w",
            "agent show a",
            "agent history a",
            "agent list",
            "memory show m",
        ):
            shown = run(*command.split(), "--url", url).out.decode()
            assert "2J" in shown, command
            assert set(shown).isdisjoint("\x1b\x9b\u202e\r"), command


def test_paths_in_the_environment_may_begin_with_a_tilde(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "token").write_text("secret")
    monkeypatch.setenv("HOME", str(tmp_path))
    settings = ("data_dir", "tls", "tls_peer", "metrics_token_file")
    for name in ("token_file", *settings):
        monkeypatch.setenv(f"RAFTSTATE_{name.upper()}", "~/token")
    assert token_from(None).read() == "secret"
    assert environment() == dict.fromkeys(settings, str(tmp_path / "token"))
