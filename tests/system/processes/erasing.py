"""Waits until nodes have erased a key, and searches their files for its remains."""

from __future__ import annotations

from pathlib import Path

from raftstate import AsyncClient, EraseResult
from raftstate.protocol.wrapped_keys import PREFIX
from tests.support.waiting import until, until_async

MARK = b"zQ7y-secret-"
VALUE = b"Vx3w-value-"
"""Marks the values alone. An erase that keeps the history of others leaves the key's name there."""


def until_erased(store, index):
    until(lambda: all(member.state == "done" for member in store.erase_progress(index)))


def files_with(directory: Path, wanted: bytes = MARK) -> set[str]:
    """Return the files below a directory that have these bytes in their content or their name."""
    found = set()
    for path in directory.rglob("*"):
        try:
            if path.is_file() and (wanted in path.read_bytes() or wanted in path.name.encode()):
                found.add(f"{path.parent.name}/{path.name}")
        except FileNotFoundError:
            continue  # removed meanwhile
    return found


async def until_done(store: AsyncClient, erased: EraseResult, *, but: tuple[str, ...] = ()) -> dict[str, str]:
    """Wait until all members except `but` have erased the key; return the state of each member."""
    states: dict[str, str] = {}

    async def is_done() -> bool:
        nonlocal states
        states = {each.name: each.state for each in await store.erase_progress(erased)}
        return all(state == "done" for name, state in states.items() if name not in but)

    await until_async(is_done, lambda: states)
    return states


def wrapped(owner: int) -> bytes:
    return PREFIX + b"%05d" % owner


def secret(owner: int) -> bytes:
    return VALUE + b"%05d" % owner
