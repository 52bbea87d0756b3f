"""Encrypts ("seals") a value under an owner's key, with AES-256-GCM.

    magic (6 bytes) | id of the key (16) | generation (2) | salt (4) | nonce (12) | ciphertext | tag (16)

The first four are the header. The tag also covers the header and the row's key, so a value that was changed
or moved to another row is refused.

Nonces are random, because a counter would repeat after a fork or in a copied virtual machine. GCM allows 2^32
random nonces for one key (NIST SP 800-38D, 8.3), and a busy store writes that many values in a day. So values
are sealed under HMAC-SHA256(secret, header), and each writer draws a new salt after 2^24 values.
"""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from os import urandom

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from raftstate.protocol.sealed import MAGIC, Owner

ID_BYTES = 16
ID = slice(len(MAGIC), len(MAGIC) + ID_BYTES)
_GENERATION = slice(ID.stop, ID.stop + 2)
_SALT_BYTES = 4
NONCE_BYTES = 12
_TAG_BYTES = 16
HEADER_BYTES = _GENERATION.stop + _SALT_BYTES
CIPHERTEXT_START = HEADER_BYTES + NONCE_BYTES
OVERHEAD_BYTES = CIPHERTEXT_START + _TAG_BYTES
SEALS_PER_SALT = 1 << 24


def derive_key(secret: bytes, purpose: bytes) -> bytes:
    """Return a key for one purpose."""
    return hmac.digest(secret, purpose, "sha256")


def is_sealed(value: bytes) -> bool:
    """Return whether a value has the form of a sealed one."""
    return len(value) >= OVERHEAD_BYTES and value.startswith(MAGIC)


def key_id_of(value: bytes) -> bytes:
    """Return the id of the key that has sealed a value; empty: it is not sealed."""
    return value[ID] if is_sealed(value) else b""


def generation_of(value: bytes) -> int:
    """Return which secret of its key has sealed a value; 0: the first."""
    return int.from_bytes(value[_GENERATION])


class OwnerKey:
    """The key of an owner, or of the store.

    Args:
        owner: the owner's name and the key's id.
        row: the key of its row in the store.
        secrets: one for each generation. A rotation adds one, and the last one seals.
    """

    __slots__ = ("_encrypt", "_header", "_seals_left", "owner", "row", "secrets")

    def __init__(self, owner: Owner, row: bytes, secrets: Sequence[bytes]) -> None:
        self.owner = owner
        self.row = row
        self.secrets = secrets
        self._seals_left = 0

    def seal(self, key: bytes, value: bytes) -> bytes:
        """Return a value as it is stored under a row's key."""
        if not self._seals_left:
            generation = (len(self.secrets) - 1).to_bytes(2)
            self._header = MAGIC + self.owner.key_id + generation + urandom(_SALT_BYTES)
            self._encrypt = AESGCM(derive_key(self.secrets[-1], self._header)).encrypt
            self._seals_left = SEALS_PER_SALT
        self._seals_left -= 1
        header = self._header
        nonce = urandom(NONCE_BYTES)
        return header + nonce + self._encrypt(nonce, value, header + key)

    def cipher(self, header: bytes) -> AESGCM | None:
        """Return the cipher for values with this header; None: this key has no such generation."""
        generation = generation_of(header)
        if generation >= len(self.secrets):
            return None
        return AESGCM(derive_key(self.secrets[generation], header))
