"""Runs our own transcripts. Each documents one behaviour of the core.

`python -m tests.transcripts --rewrite tests/proofs/transcripts/ours` updates their outputs.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from raftstate.server.raft.log import RaftLog
from tests.proofs.transcripts.runner import OURS, find_files, judge

_FILES = [pytest.param(path, id=str(path.relative_to(OURS).with_suffix(""))) for path in find_files([OURS])]


@pytest.mark.parametrize("path", _FILES)
def test_the_core_behaves_as_documented(path: Path) -> None:
    failure = judge(path)
    assert failure is None, f"{path}: {failure}\n{failure.diff()}"


@pytest.mark.parametrize("path", _FILES)
def test_a_transcript_begins_with_the_behaviour_that_it_documents(path: Path) -> None:
    opening = path.read_text(encoding="utf-8").split("\n\n", 1)[0]
    assert all(line.startswith("# ") for line in opening.split("\n")), (
        f"{path} must begin with a comment on what it documents"
    )
    assert ": " in opening, f"{path} must begin with `# Topic: behaviour`"


def test_a_transcript_fails_if_the_core_commits_entries_of_earlier_terms(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def maybe_commit(log: RaftLog, index: int, term: int) -> bool:
        moved = log.committed < index <= log.last_index()
        log.commit_to(index if moved else 0)
        return moved

    monkeypatch.setattr(RaftLog, "maybe_commit", maybe_commit)
    failure = judge(OURS / "commit_own_term.txt")
    assert failure is not None
    assert "+HardState Term:2 Vote:1 Commit:12" in failure.diff()
