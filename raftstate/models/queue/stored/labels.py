"""A job's labels, and the lists that find jobs by them. All keys begin with ("queue", name).

    ("of", id, "with labels")     the job's labels
    ("label", hash, time, id)     one row for each label; `time`: the job's `created_ms`
    ("newest", "label", ...)      and a second one; see `newest`

The labels are not in the job's record, because a running job sets them, and its record must not change then.

A store may have list rows that have outlived their job. So readers check each job's labels, and `upkeep`
deletes such rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import TYPE_CHECKING

from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.models.base.arguments import name_component, plain_name
from raftstate.models.base.change import Change, unmoved
from raftstate.models.base.records import id_component
from raftstate.models.base.store import Row, Store, Timeout, is_moving, load_keys
from raftstate.models.codec.codec import decode_row, encode_row
from raftstate.protocol.operations import Delete, Put

if TYPE_CHECKING:
    from raftstate.models.queue.stored.record import JobRecord
    from raftstate.models.queue.stored.rows import JobRows

Labels = Mapping[str, str]

LABELS_ROW = "with labels"
"""It sorts after a job's other rows, so a delete in batches takes it last."""
LABELS_MAX = 10
"""A replaced job's old and new list rows must fit into one transaction of an etcd."""
_LENGTH_MAX = 500


def checked_labels(labels: object) -> dict[str, str]:
    """Return labels as they are stored; None: no labels. Raises InvalidArgumentError."""
    if labels is None:
        return {}
    if not isinstance(labels, Mapping):
        raise InvalidArgumentError(
            f'labels must be a dict such as {{"order": "17"}}, got {labels!r:.80}', field="labels"
        )
    if len(labels) > LABELS_MAX:
        raise InvalidArgumentError(
            f"a job has at most {LABELS_MAX} labels, got {len(labels)}", field="labels"
        )
    for name, value in labels.items():
        if not all(isinstance(each, str) and 0 < len(each) <= _LENGTH_MAX for each in (name, value)):
            raise InvalidArgumentError(
                f"a label's name and value must be strs of 1 to {_LENGTH_MAX} characters, as in"
                f' {{"order": "17"}}; got {name!r:.80}: {value!r:.80}',
                field="labels",
            )
        if "=" in name:  # the command and the web UI take NAME=VALUE
            raise InvalidArgumentError(f'a label\'s name must have no "=", got {name!r:.80}', field="labels")
        name_component(name + value, "job", field="labels")  # refuses text that UTF-8 can't hold
    return {plain_name(name): plain_name(value) for name, value in labels.items()}


def parse_labels(texts: Iterable[str]) -> dict[str, str]:
    """Return the labels that somebody has typed as NAME=VALUE. Raises InvalidArgumentError."""
    labels: dict[str, str] = {}
    for text in texts:
        name, _, value = text.partition("=")
        if not name or not value or labels.get(name, value) != value:
            raise InvalidArgumentError(
                f"write a label as NAME=VALUE, such as order=17, and each name once; got {text!r:.80}",
                field="labels",
            )
        labels[name] = value
    return labels


def label_hash(store: Store | None, name: str, value: str) -> bytes:
    """Return a label as it appears in keys. In an encrypted store, the hash needs the store's keys."""
    text = f"label {name}={value}"
    keyed = None if store is None or store.encryption is None else store.encryption.hashed(text)
    return keyed or blake2b(text.encode(), digest_size=16).digest()


async def label_hashes(store: Store, labels: Labels, timeout: Timeout = None) -> list[bytes]:
    """Return the `label_hash` of each label."""
    if labels:
        await load_keys(store, timeout)
    return [label_hash(store, *each) for each in labels.items()]


async def searched_hashes(store: Store, name: str, value: str, timeout: Timeout) -> list[bytes]:
    """Return all hashes that a label may have. During a move to encryption there are two."""
    older = [label_hash(None, name, value)] if await is_moving(store, timeout) else []
    return [*older, label_hash(store, name, value)]


def decode_labels(row: Row | None) -> dict[str, str]:
    """Return the labels in a job's row. Raises DataLossError."""
    return {} if row is None else decode_row(row.value, dict[str, str], "the labels of a job")


async def read_labels(rows: JobRows, id: str, timeout: Timeout = None) -> dict[str, str]:
    """Return a job's labels. Raises DataLossError."""
    return decode_labels(await rows.store.get(rows.key_in(id, LABELS_ROW), timeout=timeout))


async def labels_of_each(rows: JobRows, jobs: Sequence[JobRecord], timeout: Timeout) -> list[dict[str, str]]:
    """Read the labels of several jobs at once."""
    found = await rows.store.get_many([rows.key_in(job.id, LABELS_ROW) for job in jobs], timeout=timeout)
    return list(map(decode_labels, found))


def index_keys(rows: JobRows, job: JobRecord, hashes: Iterable[bytes]) -> list[bytes]:
    """Return the keys that list a job under some labels."""
    id = id_component(job.id, "job")
    keys = []
    for each in hashes:
        keys.append(rows.key("label", each, job.created_ms, id))
        keys.append(rows.key("newest", "label", each, -job.added_ms, id))
    return keys


def labels_change(rows: JobRows, job: JobRecord, labels: Labels, hashes: Iterable[bytes]) -> Change:
    """Return the change that stores a job's labels, and lists it under their hashes."""
    if not labels:
        return Change()
    puts = [Put(key, b"") for key in index_keys(rows, job, hashes)]
    puts.append(Put(rows.key_in(job.id, LABELS_ROW), encode_row(labels)))
    return Change((), tuple(puts)).owned_by(job.sealed_for)


async def prepare_labels(rows: JobRows, job: JobRecord, labels: Labels, timeout: Timeout = None) -> Change:
    """Return `labels_change` with the hashes of the job's store."""
    return labels_change(rows, job, labels, await label_hashes(rows.store, labels, timeout))


async def label_index_rows(rows: JobRows, job: JobRecord) -> list[Put]:
    """Return the rows that should list a job under its stored labels. Raises DataLossError."""
    hashes = await label_hashes(rows.store, await read_labels(rows, job.id))
    return [Put(key, b"", owner=job.sealed_for) for key in index_keys(rows, job, hashes)]


async def unlist(rows: JobRows, job: JobRecord, labelled: Change, timeout: Timeout) -> Change:
    """Return the change that takes a job out of its labels' lists.

    `labelled`: the change that stores new labels in the same commit. One commit can't delete and write a key,
    so its keys are left out.
    """
    key = rows.key_in(job.id, LABELS_ROW)
    labels = {}
    change = Change()
    with suppress(DataLossError):  # the job must still go; `upkeep` deletes its list rows
        row = await rows.store.get(key, timeout=timeout)
        if job.status == "running":  # it may set labels meanwhile
            change = Change((unmoved(key, row),))
        labels = decode_labels(row)
    written = {each.key for each in labelled.operations}
    listed = index_keys(rows, job, await label_hashes(rows.store, labels, timeout))
    return change + Change((), tuple(Delete(each) for each in listed if each not in written))
