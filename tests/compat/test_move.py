"""The stores of earlier releases move to encryption with all their contents."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import raftstate
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from tests.compat import frameworks, held
from tests.compat.stored import TIMEOUT_S, contents, releases
from tests.compat.stored_models import PROGRAMS
from tests.support.commands import Run

pytestmark = pytest.mark.slow


def move(url: str, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("one"))
    done = run("keys", "init", "--move", "--url", url, "--timeout", TIMEOUT_S)
    assert done.code == 0, done.err


@releases
@pytest.mark.parametrize("name", ["embedded", "killed"])
def test_pairs_workflows_and_conversations_are_kept(
    release: Path, name: str, tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    def pairs(client: raftstate.Client) -> list[tuple[bytes, bytes, int, int]]:
        rows = (row for row in client.scan() if not row.key.startswith(b"\x07"))
        return [(row.key, row.value, row.create_revision, row.lease) for row in rows]

    url = f"embedded:{held.unpack(release / f'{name}.tar.xz', tmp_path)}"
    with raftstate.connect(url, timeout=TIMEOUT_S) as plain:
        before = pairs(plain)
    move(url, run, monkeypatch)
    with raftstate.connect(url, timeout=TIMEOUT_S) as client:
        assert pairs(client) == before
        state = held.read_state(client)
        stored = contents(release, name)
        assert {topic: found for topic, found in state.items() if topic in stored}.items() <= stored.items()
        owners = {name: client.conversation(name).owner() for name in client.conversations()}
        for owner in filter(None, set(owners.values())):
            assert set(client.conversations(owner=owner)) == {
                name for name in owners if owners[name] == owner
            }
            assert client.forget(owner).had_key
        assert set(client.conversations()) == {name for name in owners if owners[name] is None}


@pytest.mark.parametrize(("release", "package"), PROGRAMS)
def test_programs_with_frameworks_continue(
    release: Path, package: str, tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip(package, reason=f"needs the package {package}; see docs/development.md")
    before = json.loads((release / "frameworks.json").read_text())[package]
    url = f"embedded:{held.unpack(release / 'embedded.tar.xz', tmp_path)}"
    move(url, run, monkeypatch)
    assert json.loads(json.dumps(frameworks.PROGRAMS[package](url))) == before["found"]
