"""Shared helpers for tests of snapshots: real states of a machine, and their snapshots as bytes."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from raftstate.server.machine.machine import Machine
from raftstate.server.machine.rows.hot_rows import read_meta
from raftstate.server.raft.types import Entry
from raftstate.server.storage.state.snapshot import PreparedGeneration, write_snapshot
from raftstate.server.storage.state.snapshot_format import SnapshotMeta
from raftstate.server.storage.state.state import StateStore
from raftstate.server.storage.state.whole_state import Work, content_of
from tests.server.machine.program import CONF_STATES, PROGRAM
from tests.server.machine.rig import CLUSTER, MEMBERS

MAP_BYTES = 1 << 28


def no_pause() -> None:
    pass


def new_state(directory: Path, program: Sequence[Entry] = PROGRAM) -> StateStore:
    """Return a state that has applied `program` and taken a checkpoint."""
    directory.mkdir(exist_ok=True)
    store = StateStore.create(directory, MAP_BYTES)
    with store.write() as tables:
        Machine.bootstrap(tables, CLUSTER, MEMBERS)
    return apply_all(store, program)


def blank_state(directory: Path) -> StateStore:
    """Return the state of a node that joins a cluster."""
    directory.mkdir(exist_ok=True)
    store = StateStore.create(directory, MAP_BYTES)
    with store.write() as tables:
        Machine.blank(tables, CLUSTER)
    store.checkpoint(0)
    return store


def apply_all(store: StateStore, program: Sequence[Entry]) -> StateStore:
    with store.read() as committed:
        machine = Machine(committed)
    with store.write() as tables:
        machine.apply(tables, program, CONF_STATES)
    store.checkpoint(machine.applied_index)
    return store


def meta_of(store: StateStore) -> SnapshotMeta:
    with store.read() as tables:
        meta = read_meta(tables)
        rows, raw_bytes = content_of(tables)
    return SnapshotMeta(
        meta.cluster_id,
        meta.applied_index,
        meta.applied_term,
        meta.conf_state,
        meta.machine_version,
        rows,
        raw_bytes,
    )


def snapshot_of(store: StateStore) -> bytes:
    """Return a snapshot of a state, as the bytes of its file."""
    path = store.path.parent / "snapshot-test"
    meta = meta_of(store)
    with store.read() as tables:
        size = write_snapshot(tables, meta, path, Work())
    content = path.read_bytes()
    path.unlink()
    assert size == len(content)
    return content


def prepare(store: StateStore, snapshot: bytes, piece_bytes: int = 64 << 10) -> PreparedGeneration:
    """Build a generation beside a state from a snapshot that arrives in pieces. Discard it if that fails."""
    builder = store.build(CLUSTER)
    try:
        for start in range(0, len(snapshot), piece_bytes):
            builder.feed(snapshot[start : start + piece_bytes])
        return builder.finish(Work())
    except BaseException:
        builder.discard()
        raise


def names(store: StateStore) -> set[str]:
    return set(os.listdir(store.path.parent))


def replace(store: StateStore, prepared: PreparedGeneration) -> None:
    store.make_current(prepared)
    store.adopt(prepared)
