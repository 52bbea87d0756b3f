"""The client and the models on Windows, also in the programs of the README and the manual."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import raftstate
from raftstate import testing
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from tests.system.docs.pages import Block
from tests.system.docs.programs import PROGRAMS, checked, needs_a_framework

raftstate_url = testing.raftstate_url

_SHOWN_URL = re.compile(r'"(embedded|sqlite|raftstate):[^"]*"')
_NOT_ON_THE_CLUSTER = "docs/models/", "docs/keys/revisions.md"
"""All tests share the cluster, and these programs expect an empty store."""
_PROGRAMS = [
    each
    for each in PROGRAMS
    if each.page == "README.md"
    or (each.page.startswith(("docs/models/", "docs/keys/")) and not needs_a_framework(each))
]


def _stores_for(program: Block) -> list[str]:
    if 'role == "follower"' in program.text:  # a file has no followers
        return ["cluster"]
    return ["sqlite"] if program.page.startswith(_NOT_ON_THE_CLUSTER) else ["sqlite", "cluster"]


@pytest.mark.parametrize(
    ("program", "url"),
    [pytest.param(each, url, id=f"{each.id}-{url}") for each in _PROGRAMS for url in _stores_for(each)],
    indirect=["url"],
)
def test_a_program_gives_the_values_in_its_comments(
    program: Block, url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    code, printed, _ = checked(_SHOWN_URL.sub(f'"{url}"', program.text))
    exec(compile(code, program.id, "exec", dont_inherit=True), {"__name__": "__main__"})
    output = capsys.readouterr()
    assert (output.out.splitlines(), output.err) == (printed, "")


def test_a_folder_is_refused_with_the_way_out() -> None:
    for connect in (raftstate.connect, raftstate.connect_async):
        with pytest.raises(raftstate.UnimplementedError, match=r"Windows.*sqlite:///state\.db"):
            connect("embedded:./state")


@pytest.mark.parametrize("url", ["postgres"], indirect=True)
async def test_postgres_names_the_event_loop_that_it_needs(url: str) -> None:
    async with raftstate.connect_async(url) as store:
        with pytest.raises(raftstate.FailedPreconditionError, match="SelectorEventLoop"):
            await store.get("k")


def test_processes_that_share_a_file_lose_no_write(raftstate_url: str) -> None:
    program = """import sys, raftstate
with raftstate.connect(sys.argv[1], timeout=60) as store:
    for _ in range(200):
        store.put("k", b"")"""
    writers = [subprocess.Popen([sys.executable, "-c", program, raftstate_url]) for _ in range(4)]
    assert [writer.wait() for writer in writers] == [0] * 4
    with raftstate.connect(raftstate_url) as store:
        assert store.get("k").version == 800


def test_a_closed_file_can_be_moved_and_has_forgotten_its_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("tests"))
    folder = Path("Meine Bücher #1 100%").absolute()
    folder.mkdir()
    with raftstate.connect(f"sqlite:///{folder.as_posix()}/state.db", timeout=60) as store:
        for owner in ("ann", "bob"):
            store.put(owner, b"secret", owner=owner)
        store.forget("ann")
    for file in list(folder.iterdir()):
        assert b"secret" not in file.read_bytes()
        file.rename(file.name)  # Windows refuses this while the file is open
    with raftstate.connect("sqlite:///state.db") as store:
        assert (store.get("ann"), store.get("bob").value) == (None, b"secret")
