"""The rows in which a store holds its encryption keys. Their names begin with `wrapped_keys.PREFIX`.

"Wrapped" means encrypted with a master key. A forget destroys an owner's key, and a sweep then deletes
that owner's rows; see `forgetting`.

    root              the secret for hashing owners' names, and the state of the store; wrapped
    key/ID            the key of an owner, or of the store; wrapped
    forgotten/ID      says that this key was destroyed on purpose, and when
    required          while it is there, nodes refuse values of clients without keys

An id is the keyed hash of the owner's name, and some random bytes. So the key of an owner is found with one
read, and an owner who comes back after a forget gets another id.

One more row says up to which forget the store was swept. It is outside the prefix, so that a restore brings
it back as old as the data, while the keys are today's.
"""

from __future__ import annotations

from os import urandom
from typing import Literal, TypeVar, get_args

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from raftstate._util.threads import to_thread
from raftstate.encryption.keyring import Keyring
from raftstate.encryption.sealing import NONCE_BYTES, derive_key
from raftstate.errors import ConfigError, DataLossError
from raftstate.protocol.types import KeyValue
from raftstate.protocol.wrapped_keys import PREFIX

T = TypeVar("T")

ROOT = PREFIX + b"root"
KEYS = PREFIX + b"key/"
FORGOTTEN = PREFIX + b"forgotten/"
SWEPT = PREFIX[:-1] + b"\x01swept"
START = PREFIX
"""The start of the interval of all these rows. Clients with keys neither show it nor write to it."""
END = PREFIX[:-1] + b"\x02"
"""The end of that interval."""
HASH_BYTES = 10
LOWEST = bytes(8)
"""The id of the store's own key begins with this, so that one compare finds all owners' values."""

Phase = Literal["announced", "moving", "encrypted"]
"""The stage of a store's move to encryption.

"announced": it has keys, but values are still written in clear, because some programs may have no keyring
yet. "moving": values are written sealed, and read in both forms. "encrypted": values in clear are refused.
"""


class Root(msgspec.Struct, frozen=True):
    """The row `root`. `forgets` counts the calls that have destroyed a key. `reopened_ms`: when an encrypted
    store last began to move again; this tells such a row from an old one that was put back.
    """

    hash_secret: bytes
    store_key_id: bytes
    phase: Phase
    forgets: int = 0
    reopened_ms: int = 0

    @property
    def progress(self) -> tuple[int, int]:
        """A value that grows with each change of the phase."""
        return self.reopened_ms, get_args(Phase).index(self.phase)


class StoredKey(msgspec.Struct, frozen=True):
    """The row of a key. `owner`: empty for the store's own."""

    owner: str
    secrets: tuple[bytes, ...]
    created_ms: int


class Tombstone(msgspec.Struct, frozen=True):
    """The row of a forgotten key."""

    forgotten_ms: int


class Wrapped(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """A wrapped row. `fingerprint` tells master keys of the same name apart."""

    master: str
    fingerprint: bytes
    nonce: bytes
    ciphertext: bytes


async def wrap(keyring: Keyring, master: str, key: bytes, content: Root | StoredKey) -> bytes:
    """Return the value of a row, wrapped by a master key. Raises `ConfigError`."""
    secret = await _master(keyring, master)
    nonce = urandom(NONCE_BYTES)
    ciphertext = AESGCM(derive_key(secret, b"wrap")).encrypt(nonce, msgspec.msgpack.encode(content), key)
    return msgspec.msgpack.encode(Wrapped(master, _fingerprint(secret), nonce, ciphertext))


async def unwrap(keyring: Keyring, row: KeyValue, kind: type[T]) -> tuple[T, str]:
    """Return the content of a wrapped row, and the name of its master key.

    Raises `ConfigError` if the master key is missing or wrong, and `DataLossError` if the row is damaged.
    """
    wrapped = decode(row, Wrapped)
    secret = await _master(keyring, wrapped.master)
    try:
        content = AESGCM(derive_key(secret, b"wrap")).decrypt(wrapped.nonce, wrapped.ciphertext, row.key)
    except (InvalidTag, ValueError):
        if wrapped.fingerprint == _fingerprint(secret):
            raise _damaged(row) from None
        keyring._note_wrong(wrapped.master)
        raise ConfigError(
            f"master key {wrapped.master!r} from {keyring.source} is not this store's key of that name: its"
            f" fingerprint is {_fingerprint(secret).hex()}, and the store's is {wrapped.fingerprint.hex()}",
            field="keys",
        ) from None
    keyring._note_right(wrapped.master)
    return msgspec.msgpack.decode(content, type=kind), wrapped.master


def decode(row: KeyValue, kind: type[T]) -> T:
    """Return what a row holds in clear. Raises `DataLossError`."""
    try:
        return msgspec.msgpack.decode(row.value, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError):
        raise _damaged(row) from None


async def _master(keyring: Keyring, name: str) -> bytes:
    return keyring._master(name) if keyring._has_fetched(name) else await to_thread(keyring._master, name)


def _fingerprint(secret: bytes) -> bytes:
    return derive_key(secret, b"fingerprint")[:6]


def _damaged(row: KeyValue) -> DataLossError:
    name = row.key.removeprefix(PREFIX)
    kind, slash, id = name.partition(b"/")
    return DataLossError(
        f"the store's row of keys {(kind + slash).decode(errors='replace')}{id.hex()} is damaged: something"
        f" else was written to it at revision {row.mod_revision}. Put its earlier value back, from the"
        " history or from a backup"
    )
