"""The files of a backup, and how they are encoded. Old backups must stay readable, so change this with care.

A location, the folder or bucket with the backups of one cluster, contains:

    backup.json                 the id of the location, and the id and founding id of its cluster
    backup.json.<random>.claim  exists for a moment, while an empty location is assigned: see `claims`
    <base revision>/            a chain: a full copy as of one revision, and the changes after it
        base-00000-W            the first segment of the copy, sorted by key; then base-00001-W, ...
        changes-<last>-W        all changes after the previous segment up to revision `last`, in their order
        chain-W.json            lists the segments with their sizes and checksums; written after the segments
        begun-W.json            the same list for an unfinished copy, which can't be restored yet
    keys/                       the wrapped encryption keys, if the store has any: see `key_file`
    reading/                    exists while a restore or `verify` runs: see `reader_pins`

W is the fencing token of the lock that the writer held. A paused process may lose the lock during a write,
and finish the write after another process has taken the lock. The token keeps their files apart. If a folder
has several chain-W.json, only the one with the highest token is valid.

Revisions and tokens in file names have 20 digits, so that the names sort by number. A listed segment never
changes: if new changes are merged with it, the result is a new file. Segments that no valid chain-W.json
lists are ignored. A finished chain keeps its begun-W.json until the next backup.

A segment is MessagePack compressed with zstd. The JSON files contain a checksum of their content, because a
flipped digit in a size or a revision would otherwise go unnoticed.
"""

from __future__ import annotations

import hashlib
import re
from typing import Literal, TypeVar

import msgspec

from raftstate._util.compression import zstd
from raftstate.errors import DataLossError, FailedPreconditionError

FORMAT_VERSION = 4
"""The newest format that this version of raftstate knows."""
FORMAT_WITH_LONG_KEYS = 4
"""The format of a chain with a key of over 480 bytes."""
FORMAT_WITH_USERS = 3
"""The format of a chain with users."""
FORMAT_WITH_KEYS = 2
"""The format of a chain that needs the key file."""
_FIRST_FORMAT = 1
"""The format of all other files."""

LOCATION_FILE = "backup.json"
_PACK_LEVEL = 3
_REVISION_DIGITS = 20
_CHAIN_FILE = re.compile(rf"\d{{{_REVISION_DIGITS}}}/(chain|begun)-\d{{{_REVISION_DIGITS}}}\.json", re.ASCII)
_SEGMENT_FILE = re.compile(rf"\d{{{_REVISION_DIGITS}}}/(base|changes)-\d+-\d{{{_REVISION_DIGITS}}}", re.ASCII)

T = TypeVar("T")


class LocationNote(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `backup.json`.

    `id` identifies the location, because the same folder can have several paths or URLs. `cluster_id` is the
    cluster whose backups the location holds. A cluster that begins anew from its settings has the same id,
    but another `birth`. 0: the store has no founding id, or the file lacks this field.
    """

    format_version: int = _FIRST_FORMAT
    id: str
    cluster_id: int
    birth: int = 0


class BackupRecord(msgspec.Struct, array_like=True, frozen=True):
    """A key-value pair, or a change to one. `version` 0: the key was deleted at `mod_revision`."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0


class Moment(msgspec.Struct, array_like=True, frozen=True):
    """A revision that existed at a time, in ms since 1970. Later revisions may have existed by then, too."""

    revision: int
    time_ms: int


class HistoryMarker(msgspec.Struct, frozen=True):
    """A random value that a backup put under a key at a revision. See `proof`."""

    key: str
    value: str
    revision: int


class Segment(msgspec.Struct, array_like=True, frozen=True):
    """The content of a segment.

    `leases`: the time to live, in ms, of each lease that the records name. `times`: when some of the
    segment's revisions existed. `ends_ms`: when leases end unless they are renewed, in ms since 1970. A
    segment of the base has those of its own leases. A segment with changes has at least all that are new or
    have moved since the earlier segments. None: the file lacks this field.
    """

    records: list[BackupRecord]
    leases: dict[int, int] = {}
    times: list[Moment] = []
    ends_ms: dict[int, int] | None = None


class SegmentNote(msgspec.Struct, frozen=True, kw_only=True):
    """The entry for one segment in a chain's list.

    Attributes:
        name: the file's name.
        first, last: the segment holds all changes of these revisions and those between them. For a segment of
            the base, both are the base's revision.
        records: the number of records.
        bytes: the size of the file.
        content_bytes: the size of all keys and values.
        sha256: the checksum of the file, as `sha256sum` prints it.
        time_ms: a time at which revision `last` existed.
        last_key: for a segment of the base, its last key, in hexadecimal.
    """

    name: str
    first: int
    last: int
    records: int
    bytes: int
    content_bytes: int
    sha256: str
    time_ms: int
    last_key: str = ""


class SavedRight(msgspec.Struct, frozen=True):
    """One right of a role."""

    action: str
    prefix: bytes


class SavedUser(msgspec.Struct, frozen=True):
    """The names of a user's roles, and the SHA-256 of each valid token, newest first."""

    roles: list[str]
    token_hashes: list[bytes]


class SavedUsers(msgspec.Struct, frozen=True):
    """The users and roles of a closed cluster, by their names."""

    users: dict[str, SavedUser]
    roles: dict[str, list[SavedRight]]


class Chain(msgspec.Struct, frozen=True, kw_only=True):
    """A full copy of the store, the base, and the changes after it.

    Every revision from `base_revision` to `last` can be restored from it.

    Attributes:
        birth: as in `LocationNote`, for a location that has lost that file or forbids replacing it.
        writer: the fencing token of the lock that the writer of this list held.
        base_time_ms: a time at which the base's revision existed.
        base: the segments of the full copy.
        changes: the segments with changes.
        points: the restore points: the last revision of each backup, and when the backup ended.
        keys_revision: the key file must be of this revision or a later one; 0: the chain needs none.
        mark: proves that a store has this chain's history. Its revision is `last` or a later one. None: the
            file lacks this field, and the chain can be restored but not continued.
        base_keys: the store's own count of the keys that the base must have.
        added_keys: how many more keys the changes create than they delete.
        users: the users and roles when this list was written; see `users`. None: the location keeps none.
    """

    format_version: int = _FIRST_FORMAT
    cluster_id: int
    birth: int = 0
    writer: int
    base_revision: int
    base_time_ms: int
    base: tuple[SegmentNote, ...] = ()
    changes: tuple[SegmentNote, ...] = ()
    points: tuple[Moment, ...] = ()
    keys_revision: int = 0
    mark: HistoryMarker | None = None
    base_keys: int = 0
    added_keys: int = 0
    users: SavedUsers | None = None

    @property
    def folder(self) -> str:
        """The name of the chain's folder."""
        return chain_folder(self.base_revision)

    @property
    def last(self) -> int:
        """The last revision that can be restored."""
        return self.changes[-1].last if self.changes else self.base_revision

    @property
    def segments(self) -> tuple[SegmentNote, ...]:
        """All segments, in the order in which they are restored."""
        return self.base + self.changes

    def path(self, segment: SegmentNote) -> str:
        """Return the path of a segment."""
        return f"{self.folder}/{segment.name}"

    def file(self, kind: Literal["chain", "begun"]) -> str:
        """Return the path of the file that holds this list. `begun`: the copy is unfinished."""
        return f"{self.folder}/{kind}-{self.writer:0{_REVISION_DIGITS}}.json"


class _Sealed(msgspec.Struct, frozen=True):
    """The structure of a JSON file. `sha256` is the checksum of the bytes of `content`."""

    content: msgspec.Raw
    sha256: str


class _Version(msgspec.Struct, frozen=True):
    format_version: int


def chain_folder(base_revision: int) -> str:
    """Return the name of a chain's folder."""
    return f"{base_revision:0{_REVISION_DIGITS}}"


def is_chain_folder(name: str) -> bool:
    """Return whether a name has the form of a chain folder's name."""
    return len(name) == _REVISION_DIGITS and name.isascii() and name.isdigit()


def kind_of(path: str) -> str:
    """Return `chain` or `begun` if a path is that of such a file, else an empty string."""
    found = _CHAIN_FILE.fullmatch(path)
    return found[1] if found else ""


def is_segment(path: str) -> bool:
    """Return whether a path is that of a segment."""
    return _SEGMENT_FILE.fullmatch(path) is not None


def base_name(number: int, writer: int) -> str:
    """Return the name of a segment of a base."""
    return f"base-{number:05}-{writer:0{_REVISION_DIGITS}}"


def changes_name(last: int, writer: int) -> str:
    """Return the name of a segment with the changes up to a revision."""
    return f"changes-{last:0{_REVISION_DIGITS}}-{writer:0{_REVISION_DIGITS}}"


def writer_of(path: str) -> int:
    """Return the token in the path of a segment."""
    return int(path[-_REVISION_DIGITS:])


def last_revision_of(path: str) -> int:
    """Return the last revision of the segment with a path."""
    folder, _, name = path.partition("/")
    kind, number, _ = name.split("-")
    return int(number if kind == "changes" else folder)


def seal(content: LocationNote | Chain) -> bytes:
    """Return the bytes of a JSON file: the content and its checksum."""
    body = msgspec.json.encode(content)
    return msgspec.json.encode(_Sealed(msgspec.Raw(body), hashlib.sha256(body).hexdigest())) + b"\n"


def unseal(name: str, file: bytes, kind: type[T]) -> T:
    """Check a JSON file and return its content.

    Raises:
        DataLossError: the file is damaged.
        FailedPreconditionError: a newer raftstate wrote the file.
    """
    try:
        sealed = msgspec.json.decode(file, type=_Sealed)
        body = bytes(sealed.content)
        if hashlib.sha256(body).hexdigest() != sealed.sha256:
            raise DataLossError(f"{name} is damaged: its content does not match its checksum")
        version = msgspec.json.decode(body, type=_Version).format_version
        if version > FORMAT_VERSION:
            raise FailedPreconditionError(
                f"{name} was written by a newer raftstate (format {version}, this one knows"
                f" {FORMAT_VERSION}): use that version"
            )
        return msgspec.json.decode(body, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise DataLossError(f"{name} is damaged, or is not a backup file: {error}") from error


_segment_encoder = msgspec.msgpack.Encoder()
_segment_decoder = msgspec.msgpack.Decoder(Segment)


def pack(segment: Segment) -> bytes:
    """Return the file of a segment."""
    return zstd.compress(_segment_encoder.encode(segment), _PACK_LEVEL)


def unpack(path: str, note: SegmentNote, file: bytes) -> Segment:
    """Return the content of a segment. Raises `DataLossError` if it doesn't match its entry in the chain."""
    if len(file) != note.bytes:
        raise DataLossError(f"{path} is damaged: it has {len(file):,} bytes instead of {note.bytes:,}")
    if hashlib.sha256(file).hexdigest() != note.sha256:
        raise DataLossError(f"{path} is damaged: its content does not match its checksum")
    try:
        segment = _segment_decoder.decode(zstd.decompress(file))
    except (zstd.ZstdError, msgspec.DecodeError, UnicodeDecodeError) as error:
        raise DataLossError(f"{path} can't be read, though its checksum matches: {error}") from error
    if len(segment.records) != note.records:
        raise DataLossError(f"{path} holds {len(segment.records)} records, and should hold {note.records}")
    return segment
