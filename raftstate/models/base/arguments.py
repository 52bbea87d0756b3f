"""Checks of the models' arguments: names, numbers, and which checkpoint is meant."""

from __future__ import annotations

import hashlib
from datetime import datetime, timedelta
from functools import partial
from typing import NamedTuple, TypeVar, cast

from raftstate.errors import InvalidArgumentError
from raftstate.models.base.filters import check_moment
from raftstate.models.base.store import Store
from raftstate.models.base.tuples import Element, pack
from raftstate.protocol.limits import as_seconds
from raftstate.protocol.sealed import Owner

T = TypeVar("T")

NAME_BYTES_MAX = 256
"""In keys, a longer name is replaced by its hash. The row holds the full name."""
OWNER_BYTES_MAX = 100


def name_component(
    name: str, what: str = "workflow", bytes_max: int = NAME_BYTES_MAX, *, field: str = "name"
) -> Element:
    """Return a name as it appears in keys: a long one is hashed. Raises InvalidArgumentError with `field`;
    `what` says what is named.
    """
    if not isinstance(name, str) or not name:
        raise InvalidArgumentError(
            f"the {what}'s {field} must be a str that is not empty, got {name!r:.80}", field=field
        )
    try:
        raw = name.encode()
    except UnicodeEncodeError:
        raise InvalidArgumentError(
            f"the {what}'s {field} must be text that UTF-8 can hold, got {name!r:.80}", field=field
        ) from None
    return name if len(raw) <= bytes_max else hashlib.blake2b(raw, digest_size=20).digest()


def plain_name(name: str) -> str:
    """Convert an instance of a str subclass to a plain str, which a record can hold.

    Values of other types are returned unchanged, so that a later check can refuse them.
    """
    return str.__str__(name) if isinstance(name, str) else name


def owner_component(owner: str, what: str, store: Store | None = None) -> Element:
    """Return an owner as it appears in keys: its hash if `store` is encrypted, and else its name.

    All models use this one function. An encrypted store must have loaded its keys; see `Encryption.hashed`.
    """
    in_clear = name_component(owner, what, OWNER_BYTES_MAX, field="owner")
    if store is None or store.encryption is None:
        return in_clear
    return store.encryption.hashed(owner) or in_clear


def plain_owner(owner: T) -> T:
    """Return an owner's name as it can be stored. `KeyValue.owner` is of a subclass of str."""
    return cast(T, str(owner)) if isinstance(owner, Owner) else owner


def text_component(text: str, owner: str, secret: bytes = b"") -> Element:
    """Return the hash that replaces an owner's text in keys. All models use this one function."""
    return hashlib.blake2b(pack((owner, text)), digest_size=20, key=secret).digest()


def unwrap_partial(function: object) -> object:
    """Return the function inside any number of `functools.partial`s."""
    while isinstance(function, partial):
        function = function.func
    return function


def check_whole(number: int, field: str, least: int) -> None:
    """Raise InvalidArgumentError unless this is a whole number from `least` up."""
    if not isinstance(number, int) or isinstance(number, bool) or number < least:
        raise InvalidArgumentError(
            f"{field} must be a whole number from {least} up, got {number!r:.80}", field=field
        )


def check_choice(value: object, known: tuple[str, ...], field: str) -> None:
    """Raise InvalidArgumentError unless the value is one of the known ones."""
    if value not in known:
        raise InvalidArgumentError(
            f"{field} must be one of {', '.join(known)}, got {value!r:.80}", field=field
        )


def check_length(what: str, text: str, characters_max: int, field: str, advice: str = "") -> None:
    """Raise InvalidArgumentError if a text is too long. `what` names it, and `advice` ends the message."""
    if len(text) > characters_max:
        problem = f"{what} has {len(text):,} characters; the limit is {characters_max:,}"
        raise InvalidArgumentError(f"{problem}. {advice}" if advice else problem, field=field)


def check_bytes(what: str, raw: bytes, bytes_max: int, field: str = "", advice: str = "") -> None:
    """Raise InvalidArgumentError if an encoded value is too large. `advice` ends the message, and `what`
    begins it: "the table takes".
    """
    if len(raw) > bytes_max:
        problem = f"{what} {len(raw):,} bytes; the limit is {bytes_max:,}"
        raise InvalidArgumentError(f"{problem}. {advice}" if advice else problem, field=field)


def duration_s(duration: float | timedelta, field: str) -> float:
    """Return a number of seconds or a timedelta, from 0 up, in seconds. Raises InvalidArgumentError."""
    seconds = as_seconds(duration)
    if not isinstance(seconds, int | float) or not seconds >= 0:
        raise InvalidArgumentError(
            f"{field} must be a number of seconds from 0 up, got {seconds!r:.80}", field=field
        )
    return seconds


class Choice(NamedTuple):
    """Says which checkpoint of a workflow is meant, by one of these; all None: the newest."""

    id: str | None = None
    revision: int | None = None
    tag: str | None = None
    at: datetime | None = None

    def checked(self) -> Choice:
        """Return this. Raises InvalidArgumentError if more than one is given, or if it is malformed."""
        given = {name: value for name, value in self._asdict().items() if value is not None}
        if len(given) > 1:
            raise InvalidArgumentError(
                f"give one of id, revision, tag and at, not {' and '.join(given)} together",
                field=list(given)[-1],
            )
        if self.id is not None and not isinstance(self.id, str):
            raise InvalidArgumentError(
                f"id must be the str of a Checkpoint.id, got {self.id!r:.80}; give revision= by its name",
                field="id",
            )
        if self.revision is not None:
            check_whole(self.revision, "revision", 0)
        check_moment(self.at, "at")
        return self
