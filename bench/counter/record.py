"""Puts the output of `python -m bench counter --peers etcd,redis --json FILE` into bench/results.json."""

from __future__ import annotations

from bench.counter import PEERS
from bench.record import record

if __name__ == "__main__":
    record("counter", lambda run: ", ".join(name for name in PEERS if name not in run["systems"]) or None)
