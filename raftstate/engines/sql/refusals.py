"""Turns the short refusals of the SQL engines into errors. Codes and fields are the same as on a node."""

from __future__ import annotations

from raftstate.client.connection.errors import not_applied
from raftstate.engines.sql.changes import RAISED_REVISION_MAX
from raftstate.errors import OutOfRangeError
from raftstate.pb.v1 import common_pb2 as pb
from raftstate.protocol.wrapped_keys import RANGE_REFUSAL
from raftstate.server.machine import limits

_EXHAUSTED = pb.ERROR_CODE_RESOURCE_EXHAUSTED
_REFUSALS: dict[str, tuple[pb.ErrorCode, str, str]] = {
    "no revision": (
        pb.ERROR_CODE_OUT_OF_RANGE,
        "revision",
        "revision {subject} {where}; valid are {oldest} to {last}; leave it out for the latest",
    ),
    "no compaction": (
        pb.ERROR_CODE_OUT_OF_RANGE,
        "revision",
        "revision {subject} {where}; nothing compacted; it must be above {compacted}, and at most {last}",
    ),
    "in use": (pb.ERROR_CODE_FAILED_PRECONDITION, "revision", "the store has had keys already; not run"),
    "revision too high": (
        pb.ERROR_CODE_FAILED_PRECONDITION,
        "revision",
        f"SQLite and PostgreSQL can skip to revision {RAISED_REVISION_MAX} at most, got {{subject}}; not run",
    ),
    "old schema": (
        pb.ERROR_CODE_UNIMPLEMENTED,
        "",
        "the schema is too old for this; have its owner run the output of `raftstate schema`",
    ),
    "no lease": (
        pb.ERROR_CODE_LEASE_NOT_FOUND,
        "lease",
        "there is no lease {subject}: it was never granted, was revoked, or has expired; not run",
    ),
    "lease exists": (pb.ERROR_CODE_FAILED_PRECONDITION, "id", "lease {subject} exists already; not run"),
    "lease is full": (
        _EXHAUSTED,
        "lease",
        f"a lease holds at most {limits.LEASE_KEYS_MAX} keys; use another one for more keys"
        f"{limits.WEIGHT_NOTE}",
    ),
    "needed key missing": (
        pb.ERROR_CODE_NEEDED_KEY_MISSING,
        "needs",
        "a put needs a key that does not exist; nothing was written",
    ),
    "encrypted": (
        pb.ERROR_CODE_FAILED_PRECONDITION,
        "value",
        "this store is encrypted, and the client has no keys; nothing was written; set RAFTSTATE_KEYS or"
        " RAFTSTATE_KEYS_FILE, or pass keys= to connect",
    ),
    "wrapped keys": (
        pb.ERROR_CODE_FAILED_PRECONDITION,
        "range_end",
        RANGE_REFUSAL,
    ),
    "too many to delete": (
        _EXHAUSTED,
        "range_end",
        f"a command may delete {limits.RANGE_DELETE_KEYS_MAX} keys in ranges; nothing was deleted; delete"
        f" them in parts{limits.WEIGHT_NOTE}",
    ),
    "too many to read": (
        _EXHAUSTED,
        "range_end",
        f"a compare may cover {limits.TXN_READ_KEYS_MAX} keys; nothing was done; compare a smaller range"
        f"{limits.WEIGHT_NOTE}",
    ),
    "too many to sort": (
        _EXHAUSTED,
        "sort_target",
        f"a sorted range may hold {limits.SORT_KEYS_MAX} keys; read it in the order of its keys"
        f"{limits.WEIGHT_NOTE}",
    ),
    "too many pairs": (
        _EXHAUSTED,
        "range",
        f"one command may answer {limits.COMMAND_PAIRS_MAX} pairs and {limits.ANSWERS_BYTES_MAX} bytes;"
        " nothing was done; read or delete in parts, or without the values",
    ),
    "reply is full": (pb.ERROR_CODE_WINDOW, "", "the reply to this batch is full; not run; send it again"),
    "stale": (pb.ERROR_CODE_STALE, "serial", "the answer to this write is no longer stored; not run now"),
    "given up": (pb.ERROR_CODE_CANCELLED, "serial", "the client gave this write up before it was run"),
    "no session": (pb.ERROR_CODE_SESSION_EXPIRED, "session", "the client's session has ended; not run"),
}


def refusal(name: str, subject: int = 0, compacted: int = 0, last: int = 0) -> pb.Error:
    """Return the error for a refusal.

    Args:
        name: as the state machine gave it.
        subject: the lease or the revision that it is about.
        compacted: the revision of the last compaction.
        last: the newest revision.
    """
    code, field, text = _REFUSALS[name]
    where = "lies in the future" if subject > last else "is compacted"
    message = text.format(subject=subject, where=where, compacted=compacted, oldest=compacted or 1, last=last)
    error = not_applied(code, message, field)
    if code == pb.ERROR_CODE_OUT_OF_RANGE:
        error.compacted_revision = compacted
    return error


def too_early_error(revision: int, time_ms: int) -> OutOfRangeError:
    """Return the error for a time before the oldest known one, which the arguments describe."""
    return OutOfRangeError(
        f"that time is before all known ones: the oldest is revision {revision}, at {time_ms} ms since 1970",
        field="time_ms",
    )
