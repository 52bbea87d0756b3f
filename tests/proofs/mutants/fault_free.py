"""Performs 1,000 operations on three real nodes without any faults, and compares each answer with a dict.

`python -m tests.proofs.mutants.fault_free [--operations N] [--seed S]`. Exit code 0: every answer was right.
A mutant must pass this run. A bug that shows without any fault would be noticed anyway, and says little about
the tests.
"""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
from pathlib import Path

import raftstate
from raftstate.client import Client, Delete, Get, Put, where
from raftstate.supervisor import LocalCluster

OPERATIONS = 1_000
KEYS = 60
"""Few keys, so that most operations find an existing one."""


class Checked:
    """Performs operations on a cluster and on a dict, and compares both.

    Args:
        client: a client of an empty cluster.
        rng: chooses the operations and their keys.
    """

    def __init__(self, client: Client, rng: random.Random) -> None:
        self._client = client
        self._rng = rng
        self._pairs: dict[bytes, bytes] = {}
        self._revision = 1

    def step(self, number: int) -> None:
        """Perform operation `number` and check its answer."""
        operation = self._rng.choices((self._put, self._get, self._delete, self._txn), (40, 30, 12, 18))[0]
        operation(b"key/%02d" % self._rng.randrange(KEYS), b"value %d" % number)

    def check_all(self, client: Client) -> None:
        """Check that a client reads all pairs as expected."""
        found = {pair.key: pair.value for pair in client.range(prefix=b"")}
        assert found == self._pairs, f"the pairs are {found}, not {self._pairs}"

    def _wrote(self, revision: int) -> None:
        self._revision += 1
        assert revision == self._revision, f"the revision is {revision}, not {self._revision}"

    def _put(self, key: bytes, value: bytes) -> None:
        self._wrote(self._client.put(key, value).revision)
        self._pairs[key] = value

    def _get(self, key: bytes, _value: bytes) -> None:
        pair = self._client.get(key)
        found = None if pair is None else pair.value
        assert found == self._pairs.get(key), f"{key!r} is {found!r}, not {self._pairs.get(key)!r}"

    def _delete(self, key: bytes, _value: bytes) -> None:
        answer = self._client.delete(key)
        there = self._pairs.pop(key, None) is not None
        assert answer.deleted == there, f"{answer.deleted} keys deleted at {key!r}, not {there:d}"
        if there:
            self._wrote(answer.revision)

    def _txn(self, key: bytes, value: bytes) -> None:
        # The compare holds if the key exists, and fails otherwise. So both branches are used.
        expected = self._pairs.get(key, b"none")
        other = b"beside/" + key
        txn = self._client.txn().when(where(key).value == expected).then(Put(key, value), Delete(other))
        answer = txn.otherwise(Put(other, value), Get(key)).commit()
        held = key in self._pairs
        assert answer.succeeded == held, f"the compare of {key!r} was {answer.succeeded}, not {held}"
        self._wrote(answer.revision)
        if held:
            self._pairs[key] = value
            self._pairs.pop(other, None)
        else:
            self._pairs[other] = value


def run(operations: int, seed: int) -> None:
    """Start a cluster, perform the operations, read everything through each node, and stop the cluster.

    Raises:
        AssertionError: an answer was wrong, or a node ended.
        RaftstateError: an operation failed.
    """
    with tempfile.TemporaryDirectory(prefix="raftstate-fault-free-") as folder:
        cluster = LocalCluster(Path(folder), nodes=3, port=0)
        with cluster:
            cluster.wait_for_leader()
            try:
                with raftstate.connect(cluster.url) as client:
                    checked = Checked(client, random.Random(seed))
                    for number in range(operations):
                        checked.step(number)
                for endpoint in cluster.endpoints:
                    with raftstate.connect(endpoint) as client:
                        checked.check_all(client)
            finally:  # a node's log says more than a client's error
                deaths = cluster.deaths()
                assert not deaths, f"nodes ended: {deaths}; {cluster.log_tail(deaths[0].name)}"


def main(arguments: list[str]) -> int:
    """Run the operations, and return 0. A wrong answer raises an error."""
    parser = argparse.ArgumentParser(prog="python -m tests.proofs.mutants.fault_free", description=__doc__)
    parser.add_argument("--operations", type=int, default=OPERATIONS, metavar="N")
    parser.add_argument("--seed", type=int, default=1, metavar="S")
    chosen = parser.parse_args(arguments)
    run(chosen.operations, chosen.seed)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
