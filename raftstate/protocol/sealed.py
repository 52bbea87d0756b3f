"""The parts of encryption that all clients need: a value's owner, and the prefix of sealed values.

`raftstate.encryption` has the rest.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextvars import ContextVar
from typing import Self

from typing_extensions import override

from raftstate.errors import ConfigError, InvalidArgumentError
from raftstate.protocol import limits
from raftstate.protocol.types import KeyValue

MAGIC = b"\xc1rsE\xff\x01"
"""The first bytes of a sealed value. No text and no MessagePack begins with them."""
MODELS_PREFIX = b"\x07"
"""The rows of the models begin with this. Each model names their owners itself; other keys keep theirs."""
NO_KEYS = "set RAFTSTATE_KEYS or RAFTSTATE_KEYS_FILE, or pass keys= to raftstate.connect"


class Owner(str):
    """An owner's name, bound to the key that the owner has now. The store's own key has the empty name.

    A write for a plain name gives the owner a new key after a forget. A write for this one is refused then.
    So a program can't write back what it has read before the forget.
    """

    key_id: bytes

    def __new__(cls, name: str, key_id: bytes = b"") -> Self:
        """Return the name."""
        owner = super().__new__(cls, name)
        owner.key_id = key_id
        return owner


acting_for: ContextVar[Owner | None] = ContextVar("acting_for", default=None)
"""The owner of the job that this code runs for. Within it, that name means the key which the job has."""


def bound(name: str) -> str:
    """Return the `Owner` that a name means here, or else the name. So a job can't bring its owner back."""
    owner = acting_for.get()
    return owner if owner is not None and owner == name and not isinstance(name, Owner) else name


class OwnedKeyValue(KeyValue, frozen=True):
    """A pair whose value was sealed under an owner's key."""

    sealed_for: str = ""

    @property
    @override
    def owner(self) -> str | None:
        return self.sealed_for or None


def checked_owner(owner: str) -> str:
    """Return an owner's name. Raises `InvalidArgumentError`."""
    if not isinstance(owner, Owner) and not limits.check_str(owner, "owner"):
        raise InvalidArgumentError("owner must not be empty; for no owner, pass None", field="owner")
    return owner


def owner_needs_keys(owner: str) -> InvalidArgumentError:
    """Return the error for an owner that a client without keys can't seal anything for."""
    return InvalidArgumentError(
        f"owner={owner!r:.80} asks for encryption, and this client has no keys; {NO_KEYS}", field="owner"
    )


def refuse_sealed(pairs: Iterable[KeyValue | None]) -> None:
    """Raise `ConfigError` if a client without keys has read a sealed value."""
    for pair in pairs:
        if pair is not None and pair.value.startswith(MAGIC):
            raise ConfigError(
                f"the value of {pair.key!r:.200} is encrypted, and this client has no keys; {NO_KEYS}",
                field="keys",
            )
