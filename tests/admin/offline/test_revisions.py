"""After a recovery, no revision or lock token is used again, and clients with lost revisions get an error."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import pytest

from raftstate import Client, connect
from raftstate.admin.offline.check import check
from raftstate.admin.offline.recover import recover
from raftstate.errors import OutOfRangeError
from tests.admin.offline.folders import copied


class Survivor(NamedTuple):
    """A copy of a node's data. It was made before the last write and before the last lock."""

    folder: Path
    last_revision: int
    lost_revision: int
    lost_token: int


@pytest.fixture
def survivor(tmp_path: Path) -> Survivor:
    with connect(f"embedded:{tmp_path / 'running'}") as client:
        for number in range(40):  # enough versions that some of them are indexed
            client.put("kept", b"%d" % number)
        client.put("deleted", b"")
        last_revision = client.delete("deleted").revision
        folder = copied(tmp_path / "running", tmp_path / "survivor")
        lost_revision = client.put("lost", b"acknowledged").revision
        with client.lock("job") as lock:
            lost_token = lock.token
    return Survivor(folder, last_revision, lost_revision, lost_token)


def value_at(client: Client, revision: int) -> bytes | None:
    pair = client.get("kept", revision=revision)
    return None if pair is None else pair.value


def test_watches_and_reads_from_a_lost_revision_are_refused(survivor: Survivor) -> None:
    recover(survivor.folder)
    with connect(f"embedded:{survivor.folder}") as client:
        client.put("new", b"unseen by a watch that took the revision for its own")
        for revision in (survivor.last_revision, survivor.lost_revision, survivor.lost_revision + 1):
            with (
                pytest.raises(OutOfRangeError, match=r"compacted; watch from \d+ or later"),
                client.watch("new", start_revision=revision),
            ):
                pass
            with pytest.raises(
                OutOfRangeError, match=rf"revision {revision} is compacted; valid are \d+ to \d+"
            ):
                client.get("kept", revision=revision)


@pytest.mark.gate
def test_new_revisions_and_lock_tokens_are_higher_than_the_lost_ones(survivor: Survivor) -> None:
    highest = max(survivor.lost_revision, survivor.lost_token)
    for _ in range(3):  # a recovered cluster may have to be recovered again
        recover(survivor.folder)
        with connect(f"embedded:{survivor.folder}") as client:
            with client.lock("job") as lock:
                assert lock.token > highest + 1_000_000_000_000
                highest = lock.token
            assert client.put("more", b"").revision > highest


@pytest.mark.gate
def test_a_recovered_store_is_intact_and_records_history_again(survivor: Survivor) -> None:
    recover(survivor.folder)
    assert check(survivor.folder).findings == []
    with connect(f"embedded:{survivor.folder}") as client:
        kept = client.get("kept")
        assert kept is not None
        assert (kept.value, kept.version) == (b"39", 40)
        first = client.put("kept", b"40").revision
        second = client.put("kept", b"41").revision
        assert value_at(client, first - 1) == b"39"
        assert value_at(client, first) == b"40"
        with client.watch("kept", start_revision=first) as watch:
            assert [next(watch).kv.value for _ in range(2)] == [b"40", b"41"]
        client.compact(second)
        client.delete("kept")
    assert check(survivor.folder).findings == []
    with connect(f"embedded:{survivor.folder}") as client:
        assert value_at(client, second) == b"41"
