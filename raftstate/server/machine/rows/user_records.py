"""The records of users and roles in the state, and the changes to them in log entries.

As in `types`, the order of the fields is part of the disk format. Changes with unknown fields are refused.
"""

from __future__ import annotations

import msgspec


class Right(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """One right of a role: to read ("r") or write ("w") keys with a prefix, or both ("rw"); or one of the
    `OPERATIONS`, which have no prefix.
    """

    action: str
    prefix: bytes = b""


class Role(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A named list of rights."""

    name: str
    rights: list[Right]


class User(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A user. `token_hashes`: newest first; empty: only a certificate can identify the user."""

    name: str
    roles: list[str]
    token_hashes: list[bytes] = []


class Directory(msgspec.Struct, array_like=True, frozen=True):
    """All users and roles, in order of their names."""

    users: list[User] = []
    roles: list[Role] = []


# ---- changes, as in log entries


class PutUser(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=1):
    """Adds a user (`is_new`), or replaces the roles of an existing one."""

    name: str
    roles: list[str]
    is_new: bool
    token_hash: bytes = b""
    """The hash of a new user's token; empty: the user has no token."""


class RemoveUser(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=2):
    """Removes a user. `last`: even the last one who may manage users. Then everybody may do everything."""

    name: str
    last: bool = False


class RotateToken(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=3):
    """Gives a user another token. `keep`: the previous token stays valid until the next rotation."""

    name: str
    token_hash: bytes
    keep: bool = False


class PutRole(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=4):
    """Adds a role, or replaces its rights."""

    name: str
    rights: list[Right]


class RemoveRole(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag=5):
    """Removes a role that no user has."""

    name: str


UserChange = PutUser | RemoveUser | RotateToken | PutRole | RemoveRole
