"""Creates a release's stores with the jobs of `lasting`. Run it in a checkout of that release, with the
extras `openai-agents`, `postgres` and `pydantic-ai`, and a PostgreSQL:

    .venv/bin/python -m tests.compat.with_lasting tests/compat/COMMIT

434de23a lacks this module, so copy it into that checkout, with `lasting.py` and `with_typed.py`. It writes
these files:

    lasting.tar.xz    the jobs and chats, in the four places of `with_typed`. Also the steps that have run
    lasting.json      what the release itself reads from a copy of each

An archive that exists already is kept, and only the JSON file is written again.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import raftstate
from tests.compat import lasting, offer, with_typed, with_waits
from tests.support.postgres_server import PostgresServer


def main() -> None:
    """Run as the module's docstring describes."""
    archive, found = Path(sys.argv[1]).absolute() / "lasting.tar.xz", {}
    with PostgresServer() as server, tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        if not archive.exists():
            with_typed.make(scratch / "lasting", server, scratch / "copy")
            with_waits.pack(scratch / "lasting", archive.parent)
        for place in with_typed.FORMS:
            with (
                with_typed.opened(archive, place, scratch / place, server) as (url, effects),
                raftstate.connect(url, timeout=60) as store,
            ):
                found[place] = lasting.read(store, lasting.Programs(effects))
    archive.with_name("lasting.json").write_text(offer.as_text(found) + "\n")


if __name__ == "__main__":
    main()
