"""`raftstate check`: checks the data directory of a stopped node without changing a byte of it.

It does not use LMDB, which would open whatever its newest meta page says, create a lock file, and trust the
pages. The log is checked as at a start. The state is checked at its last durable checkpoint, where a start
after a crash would begin.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from raftstate.admin.offline.find import find
from raftstate.config.folder import LOG_FOLDER
from raftstate.errors import DataLossError, FailedPreconditionError
from raftstate.server.machine.rows.hot_rows import Meta
from raftstate.server.machine.verify import check_state
from raftstate.server.raft.errors import Damaged
from raftstate.server.raft.types import HardState
from raftstate.server.storage.directory import IDENTITY_LOST, Identity, decode_identity, read_eio
from raftstate.server.storage.files import disk_failure
from raftstate.server.storage.log import format
from raftstate.server.storage.log.check import check_data_file, check_last_term, check_rows
from raftstate.server.storage.log.format import HARD_STATE_KEY, META_KEY, MetaRow, entry_key
from raftstate.server.storage.pages.check import check_pages
from raftstate.server.storage.pages.tables import PageTables, PageTree, mapped
from raftstate.server.storage.replacement import WAITING
from raftstate.server.storage.state.checkpoint import CheckpointRecord
from raftstate.server.storage.state.generation import current_generation

_SHOWN = 5
"""How many damaged entries a message names."""
_PROGRESS_ENTRIES = 50_000

LOG_LOST = (
    "the node no longer knows its votes and what it has acknowledged. At its next start, it asks the other "
    "nodes to be replaced, and starts over without data; they must be a quorum without it. In a cluster of "
    "one node, `raftstate recover DIR --accept-loss` saves what is whole"
)
RECORDS_APPLIED = (
    "nothing is lost, because the state already contains these entries. The node removes the records soon "
    "after its next start"
)
RECORDS_NEEDED = (
    "after its next start, the node fetches them from the other nodes. Until then, it does not lead, and "
    "acknowledges nothing from the first one on. In a cluster of one node, there is no other copy: restore a "
    "backup (`raftstate restore`), or continue without them (`raftstate recover DIR --accept-loss`)"
)
STATE_LOST = (
    "the log may be intact, and is kept. At its next start, the node fetches the state from the other nodes. "
    "In a cluster of one node, `raftstate recover DIR --accept-loss` saves what is whole"
)
QUARANTINED = (
    "the node takes its state for damaged, and answers no reads until another node has sent a copy; if none"
    " can, run `raftstate trust` for each node"
)
UNFIT = (
    "they belong to different nodes, or one of them is an old copy: replace the node (`raftstate member "
    "replace`)"
)


class Finding(NamedTuple):
    """A problem. `part`: "identity", "disk", "log" or "state". `meaning`: its consequences, and what to
    do.
    """

    part: str
    problem: str
    meaning: str


class Report(NamedTuple):
    """The result of a check. `fine`: the parts that are in order, in words. `pending`: unfinished work that
    the next start completes.
    """

    findings: list[Finding]
    fine: list[str]
    pending: list[str]


OnProgress = Callable[[str], None]


class LogContent(NamedTuple):
    """The contents of a readable log."""

    meta: MetaRow
    hard_state: HardState
    damaged: Sequence[int]
    term_of: Callable[[int], int | None]
    """Returns the term of an entry from the boundary on; None: damaged; 0: not in the log."""


class Examination(NamedTuple):
    """A report, and the identity, log and state that were read for it. Each is None if it is unreadable."""

    report: Report
    identity: Identity | None
    log: LogContent | None
    state: Meta | None


def check(folder: Path, on_progress: OnProgress = lambda _: None) -> Report:
    """Check a stopped node.

    Args:
        folder: the node's folder or its data directory.
        on_progress: called from time to time with what is being checked.

    Raises:
        FailedPreconditionError: there is no node's data, this user may not read them, or the node runs.
        ConfigError: the node's settings are unreadable.
        StorageError: a file is unreadable.
    """
    data, _ = find(folder)
    return examine(data, on_progress).report


def examine(path: Path, on_progress: OnProgress = lambda _: None) -> Examination:
    """Check a data directory like `check`, and also return the data that was read."""
    with unused(path):
        report = Report([], [], [])
        identity = _check_identity(path, report)
        _check_markers(path, report)
        if (path / WAITING).exists():
            report.pending.append("no data yet: the next start asks the other members for its place")
            return Examination(report, identity, None, None)
        on_progress("the log")
        log = _check_log(path / LOG_FOLDER / "data.mdb", report, on_progress)
        on_progress("the state")
        state = _check_state(path, report)
        if identity is not None and state is not None and identity.cluster_id != state.cluster_id:
            problem = f"it is of cluster {state.cluster_id:016x}, the directory of {identity.cluster_id:016x}"
            report.findings.append(Finding("state", problem, UNFIT))
        if log is not None and log.damaged:
            _report_records(log, state, report)
        if log is not None and state is not None:
            _check_fit(log, state, report)
        return Examination(report, identity, log, state)


@contextmanager
def unused(path: Path) -> Iterator[None]:
    """Keep nodes from using the data directory meanwhile, without writing to it.

    Raises:
        FailedPreconditionError: it is not a data directory, or a node uses it.
    """
    lock = path / "lock"
    if not any((path / name).exists() for name in ("identity", LOG_FOLDER, "CURRENT")):
        nodes = sorted(settings.parent.name for settings in path.glob("*/node.toml"))
        raise FailedPreconditionError(
            f"{path} is no data directory of a node: it holds no identity, log or state"
            + (f"; nodes are in its folders {', '.join(nodes)}: give one of them" if nodes else "")
        )
    try:
        descriptor = os.open(lock, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        yield  # no node has ever started here
        return
    except OSError as error:
        raise disk_failure("locking a data directory", path, error) from error
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            holder = os.pread(descriptor, 32, 0).decode(errors="replace").strip()
            raise FailedPreconditionError(
                f"{path} is in use by process {holder or 'unknown'}: stop the node first"
            ) from error
        yield
    finally:
        os.close(descriptor)


def _check_identity(path: Path, report: Report) -> Identity | None:
    if not (path / "identity").exists():
        report.findings.append(Finding("identity", "there is no identity file", IDENTITY_LOST))
        return None
    try:
        identity = decode_identity(path / "identity")
    except DataLossError as error:
        problem = error.message.removesuffix(f"; {IDENTITY_LOST}")
        report.findings.append(Finding("identity", problem, IDENTITY_LOST))
        return None
    report.fine.append(
        f"identity: {identity.name} (node {identity.node_id}, incarnation {identity.incarnation}) of cluster "
        f"{identity.cluster_id:016x}"
    )
    return identity


def _check_markers(path: Path, report: Report) -> None:
    reason = read_eio(path)
    if reason is not None:
        meaning = "the page cache may show data that is not on disk, so the next start copies the log"
        report.findings.append(Finding("disk", f"a write failed ({reason})", meaning))
    for name, what in (
        ("replacing", "the node is being replaced by an empty one"),
        ("blanking", "the node is being replaced by an empty one"),
        ("recovering", "a recovery was interrupted: run `raftstate recover` again"),
        ("creating", "the directory was being filled for the first time"),
    ):
        if (path / name).exists():
            report.pending.append(what)


def _check_log(data_file: Path, report: Report, on_progress: OnProgress) -> LogContent | None:
    try:
        newest, older = check_data_file(data_file)
        with mapped(data_file) as content:
            tree = PageTree(content, newest.page_bytes, newest.main)
            raw_meta = tree.get(META_KEY)
            raw_hard_state = tree.get(HARD_STATE_KEY)
            meta = format.decode_meta(None if raw_meta is None else memoryview(raw_meta))
            saved = format.decode_hard_state(None if raw_hard_state is None else memoryview(raw_hard_state))
            check_rows(
                meta,
                saved,
                newest=newest,
                older=older,
                transaction_id=newest.transaction_id,
                rows=tree.count,
            )
            terms, damaged = _read_records(tree, meta, on_progress)
            if (last_term := terms.get(meta.last_index)) is not None:
                check_last_term(meta, last_term)
    except DataLossError as error:
        report.findings.append(Finding("log", error.message, LOG_LOST))
        return None
    count = meta.last_index - meta.boundary_index
    intact = f"{count - len(damaged)} of {count} records" if damaged else f"all {count} records"
    report.fine.append(
        f"log: meta pages, page walk, hard state (term {saved.term}, commit index {saved.commit}), {intact}; "
        f"entries {meta.boundary_index + 1} to {meta.last_index}"
    )

    def term_of(index: int) -> int | None:
        term = meta.end_term(index)
        return terms.get(index, 0) if term is None else term

    return LogContent(meta, saved, damaged, term_of)


def _read_records(
    tree: PageTree, meta: MetaRow, on_progress: OnProgress
) -> tuple[dict[int, int | None], list[int]]:
    """Return the term of each entry, and the damaged ones."""
    terms: dict[int, int | None] = {}
    damaged = []
    rows = tree.scan(entry_key(0))
    for index in range(meta.boundary_index + 1, meta.last_index + 1):
        key, value = next(rows, (b"", b""))
        if key != entry_key(index):
            raise DataLossError(
                f"log entry {index} is missing: its place is taken by key {key.hex() or 'none'}"
            )
        try:
            terms[index], _ = format.verify_record(index, memoryview(value))
        except Damaged:
            terms[index] = None
            damaged.append(index)
        if index % _PROGRESS_ENTRIES == 0:
            on_progress(f"the log: entry {index} of {meta.last_index}")
    return terms, damaged


def _check_state(path: Path, report: Report) -> Meta | None:
    try:
        generation = current_generation(path)
        if generation is None:
            raise DataLossError("CURRENT is missing: no state was ever made here, or it is gone")
        record = CheckpointRecord.read(generation.checkpoint_file)
        with mapped(generation.data_file) as content:
            check_pages(generation.data_file, record.meta, named=True)
            meta = check_state(PageTables(content, record.meta))
        if meta.applied_index != record.applied_index:
            raise DataLossError(
                f"the checkpoint is of entry {record.applied_index}, the state in it of {meta.applied_index}"
            )
    except DataLossError as error:
        report.findings.append(Finding("state", error.message, STATE_LOST))
        return None
    if generation.eio_marker.exists():
        report.pending.append(
            f"a sync of {generation.path.name} failed: the next start continues in a copy of it"
        )
    if generation.distrust_file.exists():
        report.pending.append(QUARANTINED)
    report.fine.append(
        f"state: CURRENT names {generation.path.name}; checkpoint, page walk, every row as of the "
        f"checkpoint, bucket sums; applied index {meta.applied_index}, revision {meta.revision}"
    )
    return meta


def _report_records(log: LogContent, state: Meta | None, report: Report) -> None:
    shown = ", ".join(map(str, log.damaged[:_SHOWN])) + (", ..." if len(log.damaged) > _SHOWN else "")
    applied = state is not None and log.damaged[-1] <= state.applied_index
    report.findings.append(
        Finding(
            "log",
            f"{len(log.damaged)} records are damaged (entries {shown})",
            RECORDS_APPLIED if applied else RECORDS_NEEDED,
        )
    )


def _check_fit(log: LogContent, state: Meta, report: Report) -> None:
    """Check that the log and the state agree on the term of the last applied entry."""
    index = state.applied_index
    term = state.applied_term
    log_term = log.term_of(index)
    if log_term is None or log_term == term:
        report.fine.append("log and state fit together")
    elif index > max(log.hard_state.commit, log.meta.boundary_index):
        report.pending.append(
            "an installed snapshot is ahead of the log; the next start resets the log to begin after it"
        )
    else:
        what = (
            f"that index in term {log_term}"
            if log_term
            else f"entries {log.meta.boundary_index + 1} to {log.meta.last_index}"
        )
        problem = f"the state has applied entry {index} of term {term}, the log holds {what}"
        report.findings.append(Finding("log", problem, UNFIT))
