"""Intercepts a commit, so that a test can lose its answer."""

import pytest

import raftstate
from raftstate.client.txn import AsyncTxn


def intercept_next_commit(monkeypatch, instead):
    """Call `instead` with the coroutine function of the next commit."""
    commit = AsyncTxn.commit

    def intercepted(txn, **options):
        monkeypatch.setattr(AsyncTxn, "commit", commit)
        return instead(lambda: commit(txn, **options))

    monkeypatch.setattr(AsyncTxn, "commit", intercepted)


async def update_without_answer(monkeypatch, registered, value, *, is_applied=False):
    async def unanswered(commit):
        if is_applied:
            await commit()
        raise raftstate.IndefiniteError("no answer")

    intercept_next_commit(monkeypatch, unanswered)
    with pytest.raises(raftstate.IndefiniteError):
        await registered.update(value)
