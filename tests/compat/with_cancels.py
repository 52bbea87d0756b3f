"""Creates a release's stores with the jobs and keys of `cancels`. Run it in a checkout of that release, with
the extra `postgres` and a PostgreSQL:

    .venv/bin/python -m tests.compat.with_cancels tests/compat/COMMIT

23b75639 lacks this module, so copy it into that checkout, with `cancels.py` and `with_lasting.py`. It writes
cancels.tar.xz and cancels.json, which are like the files of `with_lasting`.
"""

import sys
from pathlib import Path

from tests.compat import cancels, with_lasting

if __name__ == "__main__":
    with_lasting.record(cancels, Path(sys.argv[1]))
