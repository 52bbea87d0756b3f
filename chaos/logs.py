"""Keeps the logs of a run, whose own folder is deleted at its end."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def keeping_logs(out: Path, read: Callable[[], Mapping[str, str]]) -> Iterator[None]:
    """Write `out`/logs/NAME.log after the block, however it ends. If it breaks off, say where they are.

    `read`: returns the text of each log, by its name.
    """
    folder = out / "logs"

    def keep() -> None:
        folder.mkdir(exist_ok=True)
        for name, text in read().items():
            (folder / f"{name}.log").write_text(text, "utf-8")

    try:
        yield
    except BaseException:
        keep()
        print(f"chaos: the run broke off; its logs are in {folder}", file=sys.stderr)
        raise
    keep()
