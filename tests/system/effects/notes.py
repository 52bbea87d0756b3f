"""Notes of what has really happened, in one file for each program and one for each worker.

Each note is a single write to a file that is opened for appending. So all processes can share a file, its
order is the order of events, and a kill loses nothing.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

import msgspec


class Note(msgspec.Struct, array_like=True):
    """`at_s`: by the monotonic clock, which all processes share. `run`: one call of a job's function.

    kind                          name       detail
    entered, left                 a job      how the function has ended
    called, answered, refused     a call     its result, or its error
    began                         a step     its idempotency key
    returned, failed, cut         a step     its result
    caught, passed                a `try`    the error
    aborted                       a group    -
    cancel, cancelled             -          -
    retry                         -          how the job had ended
    """

    kind: str
    name: str = ""
    detail: str = ""
    run: str = ""
    worker: str = ""
    at_s: float = msgspec.field(default_factory=time.monotonic)


def write_note(file: Path, note: Note) -> None:
    descriptor = os.open(file, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        os.write(descriptor, msgspec.json.encode(note) + b"\n")
    finally:
        os.close(descriptor)


def read_notes(file: Path) -> list[Note]:
    lines = file.read_bytes().split(b"\n")[:-1] if file.exists() else []
    return [msgspec.json.decode(line, type=Note) for line in lines]
