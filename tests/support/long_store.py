"""Fills a store with what only machine version 7 can hold, and reads it back."""

from __future__ import annotations

import json
import random
from pathlib import Path

from raftstate import Client, KeyValue
from raftstate.protocol.operations import RaiseRevision

RAISED = 10**12
WEEK_S = 7 * 86_400
LONG = b"k/" + b"x" * 2_046
_BORDERS = (479, 480, 481, 502, 503, 511, 512, 959, 960, 961, 1_920, 1_921)
"""Around these lengths, the row of a key or of its lease takes one more piece."""


def raise_revision(store: Client, revision: int = RAISED) -> None:
    store._run(store._async._execute(RaiseRevision(revision), None))


def fill(store: Client, seed: int = 0) -> list[KeyValue]:
    """Write long keys, some with a long lease or many versions, and delete a few. Return all pairs."""
    rng = random.Random(seed)
    keys = [LONG[:size] for size in _BORDERS]
    keys += [LONG[:-8] + rng.randbytes(8) for _ in range(12)]
    keys += [b"k/" + rng.randbytes(2_046) for _ in range(12)]
    lease = store.lease(WEEK_S).grant()
    for number, key in enumerate(keys):
        store.put(key, b"value %d of %d." % (number, seed), lease=lease if number % 3 else 0)
    for version in range(17):
        store.put_many([(key, b"version %d" % version) for key in keys[3::7]])
    for key in keys[10::7]:
        store.delete(key)
    found = pairs(store)
    assert {pair.key for pair in found} >= set(keys) - set(keys[10::7])
    return found


def pairs(store: Client) -> list[KeyValue]:
    return list(store.scan(prefix="k/"))


def check_pairs(store: Client, expected: list[KeyValue]) -> None:
    """Assert that the store has these pairs, and that their leases know them."""
    assert pairs(store) == expected
    assert [store.get(pair.key) for pair in expected] == expected
    assert store.range(prefix="k/", count_only=True).count == len(expected)
    for id in {pair.lease for pair in expected} - {0}:
        lease = store.lease(id=id).time_to_live(keys=True)
        assert (lease.ttl_s, list(lease.keys)) == (
            WEEK_S,
            [each.key for each in expected if each.lease == id],
        )


def folder_format(folder: Path) -> int:
    """Return the format of a node's folder."""
    identity, _ = json.loads((folder / "data" / "identity").read_bytes()).values()
    return identity["format_version"]
