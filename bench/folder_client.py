"""A process of `bench.folder`: `python folder_client.py FOLDER`. It also runs with a released raftstate.

It answers each line of its input with a line of JSON, and closes the store when the input ends.
"""

from __future__ import annotations

import itertools
import json
import os
import random
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path

import raftstate

KEYS, VALUE = 1_000, os.urandom(256)
TAKE_OVER_S = 60.0


def _say(answer: object) -> None:
    print(json.dumps(answer), flush=True)


def _key(number: int) -> bytes:
    return b"bench/%08d" % number


def _median_ms(call: Callable[[bytes], object], seconds: float) -> float:
    times, end_s = list[float](), time.perf_counter() + seconds
    for number in itertools.cycle(random.Random(0).sample(range(KEYS), KEYS)):
        began_s = time.perf_counter()
        if times and began_s > end_s:
            break
        call(_key(number))
        times.append(time.perf_counter() - began_s)
    return 1e3 * statistics.median(times)


def _put_until_host(store: raftstate.Client, lock: Path) -> dict[str, float]:
    """Put without a pause until this process hosts the folder. Return the longest put, and the errors."""
    longest_s, errors, is_host, end_s = 0.0, 0, False, time.perf_counter() + TAKE_OVER_S
    while not is_host and time.perf_counter() < end_s:
        is_host, began_s = lock.read_text().strip() == str(os.getpid()), time.perf_counter()
        try:
            store.put(_key(0), VALUE)
        except raftstate.RaftstateError as error:
            print(repr(error), file=sys.stderr)
            errors += 1
        longest_s = max(longest_s, time.perf_counter() - began_s)
    return {"wait_ms": 1e3 * longest_s, "errors": errors + (not is_host)}


def main(folder: Path) -> None:
    """Open the folder, say which code runs, and follow the commands."""
    with raftstate.connect(f"embedded:{folder}") as store:
        store.put(_key(0), VALUE)
        _say(raftstate.__file__)
        for line in sys.stdin:
            match line.split():
                case ["fill", count]:
                    store.put_many((_key(number), VALUE) for number in range(int(count)))
                    _say(None)
                case ["put", seconds]:
                    _say(_median_ms(lambda key: store.put(key, VALUE), float(seconds)))
                case ["get", seconds]:
                    _say(_median_ms(store.get, float(seconds)))
                case ["take-over"]:
                    _say(None)
                    _say(_put_until_host(store, folder / "data" / "lock"))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
