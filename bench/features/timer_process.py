"""`python -m bench.features.timer_process SEED` serves the calls of a `Timer` as lines of JSON.

So each commit's code has its own process, which keeps its servers for the whole run.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
from contextlib import suppress

from bench.against import require_own_code
from bench.features.timer import Side, Timer
from chaos.errors import UnavailableError


def _serve(seed: int) -> None:
    require_own_code()
    logging.getLogger("raftstate").setLevel(logging.ERROR)  # each plain `forget` warns
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # A system may print, and so may its children. Only the answers go to the parent.
    with open(os.dup(1), "w") as to_parent, Timer(seed) as timer:
        os.dup2(2, 1)
        for line in sys.stdin:
            method, side, *others = json.loads(line)
            try:
                answer = {"result": getattr(timer, method)(Side(*side), *others)}
            except UnavailableError as error:
                answer = {"unavailable": str(error)}
            print(json.dumps(answer), file=to_parent, flush=True)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        _serve(int(sys.argv[1]))
