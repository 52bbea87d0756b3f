"""Users, roles and their rights, as the cluster has agreed on them.

A role is a list of rights. A user has roles, and tokens, of which only hashes are kept. As long as no user
may manage users, the cluster is open: everybody may do everything. So all users can be created, and their
tokens handed out, before the first administrator closes the cluster.

Each change is one log entry. `apply_change` computes its result, or refuses it. `Users` has all users and
their rights at one moment.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from functools import cached_property

import msgspec
from xxhash import xxh3_64_intdigest

from raftstate.server.machine.limits import KEY_BYTES_MAX, WEIGHT_NOTE, total_weight
from raftstate.server.machine.rows.tables import prefix_end
from raftstate.server.machine.rows.user_records import (
    Directory,
    PutRole,
    PutUser,
    RemoveRole,
    RemoveUser,
    Right,
    Role,
    RotateToken,
    User,
    UserChange,
)
from raftstate.server.machine.types import Fault, exhausted, failed_precondition, invalid

READ = "r"
WRITE = "w"
OPERATIONS = ("members", "erase", "compact", "defragment", "transfer-leader", "backup", "status", "users")
"""Operations on the cluster as a whole. Each is a separate right."""
ADMIN = "admin"
"""The role that has every right. It is always there, and can't be changed."""
OWNER = "(owner of the node's files)"
"""The name for callers with a node's owner's token, and for the program that a node runs in. No user can have
this name.
"""
USERS_MAX = 10_000
ROLES_MAX = 1_000
ROLE_RIGHTS_MAX = 100
USER_ROLES_MAX = 100
TOKEN_HASH_BYTES = 32
"""The size of a SHA-256. Tokens have 256 random bits, so no slower hash is needed."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,62}")


def apply_change(directory: Directory, change: UserChange) -> Directory | Fault:
    """Return all users and roles after a change, or the fault that refuses it."""
    users = {user.name: user for user in directory.users}
    roles = {role.name: role for role in directory.roles}
    match change:
        case PutUser():
            fault = _put_user(users, roles, change)
        case RemoveUser():
            fault = None if users.pop(change.name, None) else _unknown_user(change.name)
        case RotateToken():
            fault = _rotate(users, change)
        case PutRole():
            fault = _put_role(roles, change)
        case RemoveRole():
            fault = _remove_role(users, roles, change)
    if fault is not None:
        return fault
    if isinstance(change, PutUser | RotateToken) and Users(directory).by_token(change.token_hash) is not None:
        return failed_precondition(
            "another user has this token, or had it before; make a new one", "token_hash"
        )
    updated = Directory([users[name] for name in sorted(users)], [roles[name] for name in sorted(roles)])
    reopens = Users(updated).is_open and not Users(directory).is_open
    if reopens and not (isinstance(change, RemoveUser) and change.last):
        return failed_precondition(
            "nobody could manage users any more, and so everybody could do everything; not done; first give "
            "another user the role admin. To open the cluster to everybody, remove the last administrator, "
            "and say that this is meant (--last)"
        )
    return updated


def _put_user(users: dict[str, User], roles: dict[str, Role], change: PutUser) -> Fault | None:
    before = users.get(change.name)
    if change.is_new and before is not None:
        return failed_precondition(f"there is a user {change.name} already; nothing was changed", "name")
    if not change.is_new and before is None:
        return _unknown_user(change.name)
    unknown = [name for name in change.roles if name != ADMIN and name not in roles]
    if unknown:
        return failed_precondition(
            f"there is no role {unknown[0]}; make it first: `raftstate role set`", "roles"
        )
    if before is None and len(users) >= USERS_MAX:
        return exhausted(f"the cluster has {len(users)} users, limit {USERS_MAX}")
    new_hashes = [change.token_hash] if change.token_hash else []
    hashes = new_hashes if before is None else before.token_hashes
    users[change.name] = User(change.name, sorted(set(change.roles)), hashes)
    return None


def _rotate(users: dict[str, User], change: RotateToken) -> Fault | None:
    before = users.get(change.name)
    if before is None:
        return _unknown_user(change.name)
    kept = before.token_hashes[:1] if change.keep else []
    users[change.name] = msgspec.structs.replace(before, token_hashes=[change.token_hash, *kept])
    return None


def _put_role(roles: dict[str, Role], change: PutRole) -> Fault | None:
    if change.name == ADMIN:
        return failed_precondition(
            "the role admin has every right, and can't be changed; make another one", "name"
        )
    if change.name not in roles and len(roles) >= ROLES_MAX:
        return exhausted(f"the cluster has {len(roles)} roles, limit {ROLES_MAX}")
    roles[change.name] = Role(change.name, change.rights)
    return None


def _remove_role(users: dict[str, User], roles: dict[str, Role], change: RemoveRole) -> Fault | None:
    if change.name not in roles:
        return failed_precondition(f"there is no role {change.name}", "name")
    holders = [user.name for user in users.values() if change.name in user.roles]
    if holders:
        return failed_precondition(
            f"{len(holders)} users have the role {change.name}, {holders[0]} for one; not removed; give them "
            "other roles first",
            "name",
        )
    del roles[change.name]
    return None


def _unknown_user(name: str) -> Fault:
    return failed_precondition(f"there is no user {name}", "name")


def check_change(change: UserChange) -> Fault | None:
    """Return a fault if a change is invalid whatever the state is, or None."""
    if not _NAME.fullmatch(change.name):
        return invalid(
            "a name has 1 to 63 letters, digits, dots, dashes, underscores and @, and begins with a letter "
            f"or digit; got {change.name!r:.80}",
            "name",
        )
    if isinstance(change, PutUser) and len(change.roles) > USER_ROLES_MAX:
        return invalid(f"a user may have {USER_ROLES_MAX} roles, got {len(change.roles)}", "roles")
    if isinstance(change, PutUser | RotateToken):
        has_token = isinstance(change, RotateToken) or bool(change.token_hash)
        if has_token and len(change.token_hash) != TOKEN_HASH_BYTES:
            return invalid(
                f"token_hash must be the SHA-256 of a token, {TOKEN_HASH_BYTES} bytes, got "
                f"{len(change.token_hash)}",
                "token_hash",
            )
    if isinstance(change, PutRole):
        if len(change.rights) > ROLE_RIGHTS_MAX:
            return invalid(f"a role may have {ROLE_RIGHTS_MAX} rights, got {len(change.rights)}", "rights")
        return next(filter(None, map(_check_right, change.rights)), None) or _check_weight(change.rights)
    return None


def _check_weight(rights: list[Right]) -> Fault | None:
    weight = total_weight([right.prefix for right in rights])
    if weight <= ROLE_RIGHTS_MAX:
        return None
    return invalid(
        f"a role may have {ROLE_RIGHTS_MAX} rights, and these count as {weight}{WEIGHT_NOTE}", "rights"
    )


def _check_right(right: Right) -> Fault | None:
    if right.action in (READ, WRITE, READ + WRITE):
        if len(right.prefix) <= KEY_BYTES_MAX:
            return None
        return invalid(f"a prefix has at most {KEY_BYTES_MAX} bytes, got {len(right.prefix)}", "prefix")
    if right.action in OPERATIONS and not right.prefix:
        return None
    return invalid(
        f"a right is r, w or rw with the prefix of keys, or one of {', '.join(OPERATIONS)} without; got "
        f"{right.action!r:.40}{' with a prefix' if right.prefix else ''}",
        "rights",
    )


# ---- the rights of a user


class Need(msgspec.Struct, frozen=True, gc=False):
    """A right that a request requires: an action and, for "r" and "w", the keys start <= key < end (None: no
    end).
    """

    action: str
    start: bytes = b""
    end: bytes | None = None


class Keys:
    """A set of keys, given by their prefixes."""

    def __init__(self, prefixes: Iterable[bytes]) -> None:
        shortest: list[bytes] = []
        for prefix in sorted(prefixes):
            if not shortest or not prefix.startswith(shortest[-1]):
                shortest.append(prefix)
        self.prefixes = tuple(shortest)
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []
        for start in shortest:
            if self._ends and self._ends[-1] == start:  # one ends where the next begins
                self._ends[-1] = prefix_end(start)
            else:
                self._starts.append(start)
                self._ends.append(prefix_end(start))

    def first_outside(self, key: bytes) -> bytes | None:
        """Return the first key from `key` on that does not belong to the set; None: all do."""
        at = bisect_right(self._starts, key) - 1
        if at < 0:
            return key
        last = self._ends[at]
        return last if last is None or key < last else key

    def holds(self, start: bytes, end: bytes | None) -> bool:
        """Return whether all keys of an interval belong to the set."""
        at = bisect_right(self._starts, start) - 1
        if at < 0:
            return False
        last = self._ends[at]
        return last is None or (start < last and end is not None and end <= last)


_BACKUP_RIGHTS = (Right(READ), Right(READ + WRITE, b"raftstate/backup/"))
"""The additional rights for taking a backup: to read every key, and to write the keys that record backups."""


class Rights:
    """The rights of one user. The machine uses them, too, so changing the meaning of a right requires a new
    machine version.
    """

    def __init__(self, user: str, rights: Sequence[Right]) -> None:
        if Right("backup") in rights:
            rights = [*rights, *_BACKUP_RIGHTS]
        self.user = user
        self.keys = {
            action: Keys(right.prefix for right in rights if right.action in (action, READ + WRITE))
            for action in (READ, WRITE)
        }
        self.operations = frozenset(right.action for right in rights if right.action in OPERATIONS)
        if self.operations:
            self.operations |= {"status"}  # operators must see the results
        self.has_all_keys = all(keys.prefixes == (b"",) for keys in self.keys.values())
        """Whether the user may read and write every key. Then the user may also use the leases of others,
        whose keys are deleted when the lease ends.
        """

    def allow(self, need: Need) -> bool:
        """Return whether these rights cover a need."""
        keys = self.keys.get(need.action)
        return need.action in self.operations if keys is None else keys.holds(need.start, need.end)


ALL_RIGHTS = [Right(READ + WRITE), *map(Right, OPERATIONS)]
_OWNER_RIGHTS = Rights(OWNER, ALL_RIGHTS)


class Users:
    """All users at one moment. This object never changes; each change makes a new one."""

    def __init__(self, directory: Directory) -> None:
        self.directory = directory
        self._rights: dict[str, Rights] = {}
        self._fingerprints: dict[str, int] = {}

    @cached_property
    def is_open(self) -> bool:
        """Whether nobody may manage users, so that everybody may do everything."""
        return not any("users" in self.rights_of(user.name).operations for user in self.directory.users)

    def by_token(self, token_hash: bytes) -> str | None:
        """Return the user with a token; None: there is none."""
        return self._by_token.get(token_hash)

    def __contains__(self, name: str) -> bool:
        return name in self._by_name

    def rights_of(self, name: str) -> Rights:
        """Return the rights of a user, or of `OWNER`."""
        if name == OWNER:
            return _OWNER_RIGHTS
        rights = self._rights.get(name)
        if rights is None:
            granted: list[Right] = []
            for role in self._by_name[name].roles:
                granted += ALL_RIGHTS if role == ADMIN else self._roles[role]
            rights = Rights(name, granted)
            self._rights[name] = rights
        return rights

    def fingerprint_of(self, name: str) -> int:
        """Return a number that changes with a user's rights; 0 for `OWNER` and unknown users."""
        fingerprint = self._fingerprints.get(name)
        if fingerprint is None:
            user = self._by_name.get(name)
            roles = [] if user is None else [(role, self._roles.get(role)) for role in user.roles]
            fingerprint = 0 if user is None else xxh3_64_intdigest(msgspec.msgpack.encode(roles))
            self._fingerprints[name] = fingerprint
        return fingerprint

    @cached_property
    def _by_name(self) -> dict[str, User]:
        return {user.name: user for user in self.directory.users}

    @cached_property
    def _by_token(self) -> dict[bytes, str]:
        return {token: user.name for user in self.directory.users for token in user.token_hashes}

    @cached_property
    def _roles(self) -> dict[str, list[Right]]:
        return {role.name: role.rights for role in self.directory.roles}
