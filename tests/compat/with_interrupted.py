"""Creates a release's stores with the jobs of `interrupted`. Run it in a checkout of that release, with the
extra `postgres` and a PostgreSQL:

    .venv/bin/python -m tests.compat.with_interrupted tests/compat/COMMIT

445a29ab lacks this module, so copy it into that checkout, with `interrupted.py`. It writes interrupted.tar.xz
and interrupted.json, which are like the files of `with_lasting`.
"""

import sys
from pathlib import Path

from tests.compat import interrupted, with_lasting

if __name__ == "__main__":
    with_lasting.record(interrupted, Path(sys.argv[1]))
