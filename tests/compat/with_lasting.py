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
from types import ModuleType

import raftstate
from tests.compat import lasting, offer, with_typed, with_waits
from tests.support.postgres_server import PostgresServer


def record(module: ModuleType, target: Path) -> None:
    """Write the archive and the JSON file of a module that has `main`, `Programs` and `read`."""
    stem = module.__name__.rpartition(".")[2]
    archive, found = target.absolute() / f"{stem}.tar.xz", {}
    with PostgresServer() as server, tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        if not archive.exists():
            with_typed.make(scratch / stem, server, scratch / "copy")
            with_waits.pack(scratch / stem, archive.parent)
        for place in with_typed.FORMS:
            with (
                with_typed.opened(archive, place, scratch / place, server) as (url, effects),
                raftstate.connect(url, timeout=60) as store,
            ):
                found[place] = module.read(store, module.Programs(effects))
    archive.with_name(f"{stem}.json").write_text(offer.as_text(found) + "\n")


if __name__ == "__main__":
    record(lasting, Path(sys.argv[1]))
