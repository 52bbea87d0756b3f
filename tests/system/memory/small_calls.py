"""Makes small calls at a node, in a process of its own, because the flood's clients are slow themselves.

For each line of its input, it prints the longest time and the errors since the last one, as JSON.
"""

import json
import logging
import select
import sys
import time

import raftstate


def main(endpoint: str) -> None:
    longest_s, errors = 0.0, []
    with raftstate.connect(endpoint) as store:  # with the default timeout
        while True:
            for call in (
                lambda: store.put("small", b"1"),
                lambda: store.get("small"),
                lambda: store.range(prefix="small"),
                lambda: store.txn().then(raftstate.Get("small")).commit(),
            ):
                began_s = time.monotonic()
                try:
                    call()
                except raftstate.RaftstateError as error:
                    errors.append(repr(error))
                longest_s = max(longest_s, time.monotonic() - began_s)
            if select.select([sys.stdin], [], [], 0.02)[0]:
                if not sys.stdin.readline():
                    return
                print(json.dumps([longest_s, errors]), flush=True)
                longest_s, errors = 0.0, []


if __name__ == "__main__":
    logging.disable()
    main(sys.argv[1])
