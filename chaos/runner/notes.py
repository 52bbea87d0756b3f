"""Members note what they see in files outside the store, one line of JSON for each note."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec


@contextmanager
def noting(path: Path) -> Iterator[Callable[[object], object]]:
    """Yield a function that appends a note to a file. It makes one system call, so a kill loses no note."""
    with path.open("ab", buffering=0) as file:
        yield lambda note: file.write(msgspec.json.encode(note) + b"\n")


def read_notes(folder: Path, kinds: Any, pattern: str = "*.jsonl") -> list[Any]:
    """Return the notes of all files in a folder that match the pattern. `kinds`: a union of their classes."""
    # The part after the last newline is empty, or a member was still writing it.
    lines = (line for file in folder.glob(pattern) for line in file.read_bytes().split(b"\n")[:-1])
    return list(map(msgspec.json.Decoder(kinds).decode, lines))
