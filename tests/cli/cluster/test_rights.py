"""Runs every command that talks to a cluster, with exactly the rights that it needs, and without each of
them."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

import pytest

import raftstate
from raftstate.cli.app import app
from raftstate.server.machine.users import OPERATIONS
from raftstate.supervisor import LocalCluster
from tests.cli.cluster.rights import (
    READ,
    ROWS,
    WRITE,
    commands,
    fill,
)
from tests.support.commands import Run

pytestmark = pytest.mark.gate

OTHERS = frozenset({READ, WRITE, "rw other/", *OPERATIONS})


def test_every_command_that_talks_to_a_cluster_has_a_row() -> None:
    tried = [tuple(shlex.split(row.arguments)) for row in ROWS]
    tried.append(("mcp",))  # it needs an extra; tests/integrations/test_fastmcp_server.py tests its rights
    # These need an encrypted store; tests/system/processes/test_encryption.py tests their rights.
    tried += [("keys", each) for each in ("init", "add", "list", "rotate", "rewrite", "forget")]
    tried.append(("demo",))  # it starts workers of a workflow, whose rights the rows of `workflow` test
    tried.append(("ui",))  # it runs without any right; tests/ui/test_login.py tests what it shows
    for path in commands(app):
        assert [words for words in tried if words[: len(path)] == path], f"no row for {' '.join(path)}"


@pytest.mark.slow
def test_a_command_needs_exactly_the_rights_in_its_row(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(_lease: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(raftstate.client.Lease, "check", interrupt)  # otherwise keep-alive would never end
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))  # `queue work` adds to it
    with LocalCluster(tmp_path / "cluster", nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        owner = (cluster.nodes[0].data / "data" / "owner-token").read_text().strip()
        monkeypatch.setenv("RAFTSTATE_URL", cluster.url)
        with raftstate.connect(cluster.url, token=owner) as root:
            token = fill(root, cluster.url)
            memory = root.memory("ann").add("likes tea").id
            for row in ROWS:
                arguments = shlex.split(row.arguments.replace("URL", cluster.url).replace("MEMORY", memory))
                monkeypatch.setenv("RAFTSTATE_TOKEN", token)
                for need in row.needs:
                    root.set_role("bob", sorted({*OTHERS, *row.needs} - allowing(need)))
                    refused = run(*arguments)
                    assert (refused.code, refused.out) == (1, b""), (row, need, refused)
                    assert row.says in refused.err, (row, need, refused)
                root.set_role("bob", row.needs)
                allowed = run(*arguments)
                assert allowed.code == row.code, (row, allowed)
                assert "user bob" not in allowed.err, (row, allowed)
                if not row.needs:
                    monkeypatch.delenv("RAFTSTATE_TOKEN")
                    stranger = run(*arguments)
                    assert stranger.code == 1, (row, stranger)
                    said = stranger.err + stranger.out.decode()
                    assert "wants a token: none was given" in " ".join(said.split()), (row, stranger)


def allowing(need: str) -> set[str]:
    """Return all rights that include the right `need`."""
    return {need, "backup"} if need.startswith("r ") else set(OPERATIONS) if need == "status" else {need}
