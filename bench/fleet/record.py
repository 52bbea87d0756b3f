"""Puts the output of `python -m bench fleet --json FILE` into bench/results.json."""

from bench.record import record

if __name__ == "__main__":
    record("fleet")
