"""The calls of `AsyncClient` that manage users and roles."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Iterable

from raftstate.client.api.base import BaseClient
from raftstate.client.connection.engine import engine_of
from raftstate.client.connection.methods import STATUS, USER_CHANGE, USER_LIST
from raftstate.errors import InvalidArgumentError
from raftstate.pb.v1 import cluster_pb2, users_pb2
from raftstate.protocol import limits
from raftstate.protocol.escapes import ends_within_name, unescaped
from raftstate.protocol.types import RightStatus, Timeout, UserList, UserStatus

TOKEN_PREFIX = "raftstate_"
TOKEN_BYTES = 32


class UserCalls(BaseClient):
    """The part of a client that manages users and roles. The caller needs the right "users"."""

    async def users(self, *, timeout: Timeout = None) -> UserList:
        """Return all users and roles, including every change acknowledged before the call.

        Args:
            timeout: seconds for the whole call; None: the client's.

        Raises:
            PermissionDeniedError: the caller lacks the right "users".
            UnimplementedError: the store is a SQLite file, a PostgreSQL or an etcd.
            RaftstateError: otherwise as `get`.
        """
        address, deadline = await self._home(timeout)
        reply = await self._ask_good_node(
            address, USER_LIST, users_pb2.UserListRequest(), deadline, write=False
        )
        return UserList(
            tuple(UserStatus(user.name, tuple(user.roles), user.tokens) for user in reply.users),
            {
                role.name: tuple(RightStatus(right.action, right.prefix) for right in role.rights)
                for role in reply.roles
            },
            reply.open,
        )

    async def _readable_prefixes(self, timeout: Timeout) -> list[bytes]:
        """For the models: return the prefixes that the caller's roles may read, in order, and none within
        another. Only a cluster with users names any.
        """
        if not engine_of(self.endpoints).has("users"):
            return []
        address, deadline = await self._home(timeout)
        status = await self._ask_good_node(
            address, STATUS, cluster_pb2.StatusRequest(), deadline, write=False
        )
        return [right.prefix for right in status.rights if right.action == "r"]

    async def add_user(self, name: str, roles: Iterable[str] = (), *, timeout: Timeout = None) -> str:
        """Add a user, and return the token that proves who it is. The cluster can't show the token again.

        As soon as a user has the right "users", as the role `admin` does, all calls need a user's token or
        certificate. So add that user last, when all programs have their tokens.

        Args:
            name: a new name in the cluster: 1 to 63 letters, digits, dots, dashes, underscores and @. It
                begins with a letter or digit.
            roles: names of existing roles; `admin` has every right.
            timeout: seconds for the whole call; None: the client's.

        Raises:
            InvalidArgumentError: an argument is out of its limits.
            FailedPreconditionError: the user exists, a role does not exist, or nobody could manage users any
                more. Nothing was changed.
            PermissionDeniedError: the caller lacks the right "users".
            UnimplementedError: the store is a SQLite file, a PostgreSQL or an etcd.
            IndefiniteError: the request was sent, and its outcome is unknown.
            RaftstateError: otherwise as `put`.
        """
        token = new_token()
        add = users_pb2.UserAdd(name=_name(name), roles=_names(roles), token_hash=token_hash(token))
        await self._change_users(users_pb2.UserChangeRequest(add=add), timeout)
        return token

    async def remove_user(self, name: str, *, last: bool = False, timeout: Timeout = None) -> None:
        """Remove a user. All nodes refuse its tokens within a second.

        Args:
            name: the user's name.
            last: remove even the last administrator. Then everybody may do everything.
            timeout: seconds for the whole call; None: the client's.

        Raises:
            RaftstateError: as `add_user`.
        """
        remove = users_pb2.UserRemove(name=_name(name), last=limits.check_flag(last, "last"))
        await self._change_users(users_pb2.UserChangeRequest(remove=remove), timeout)

    async def rotate_token(self, name: str, *, keep: bool = False, timeout: Timeout = None) -> str:
        """Give a user a new token, and return it.

        Args:
            name: the user's name.
            keep: keep the old token valid until the next rotation, so that programs can switch one by one.
            timeout: seconds for the whole call; None: the client's.

        Raises:
            RaftstateError: as `add_user`.
        """
        token = new_token()
        rotate = users_pb2.UserRotate(
            name=_name(name), token_hash=token_hash(token), keep=limits.check_flag(keep, "keep")
        )
        await self._change_users(users_pb2.UserChangeRequest(rotate=rotate), timeout)
        return token

    async def set_user_roles(self, name: str, roles: Iterable[str], *, timeout: Timeout = None) -> None:
        """Replace the roles of a user. Raises the errors of `add_user`."""
        given = users_pb2.UserRoles(name=_name(name), roles=_names(roles))
        await self._change_users(users_pb2.UserChangeRequest(set_roles=given), timeout)

    async def set_role(self, name: str, rights: Iterable[str], *, timeout: Timeout = None) -> None:
        """Create a role, or replace its rights.

            await store.set_role("jobs-writer", ["rw jobs/", "r config/"])

        Args:
            name: the role's name.
            rights: "r PREFIX", "w PREFIX" or "rw PREFIX" to read or write keys with this prefix ("rw": all
                keys); "members", "erase", "compact", "defragment", "transfer-leader", "backup", "status" or
                "users" to manage the cluster. In a prefix, `\\xNN` is any byte, and `\\\\` a backslash.
                A `*` at its end says that anything may follow; after a letter or digit, it is required.
            timeout: seconds for the whole call; None: the client's.

        Raises:
            RaftstateError: as `add_user`.
        """
        if isinstance(rights, str):
            raise InvalidArgumentError("rights must be a list of str, got one str", field="rights")
        role = users_pb2.RoleRights(name=_name(name), rights=map(parse_right, rights))
        await self._change_users(users_pb2.UserChangeRequest(set_role=role), timeout)

    async def remove_role(self, name: str, *, timeout: Timeout = None) -> None:
        """Remove a role that no user has. Raises the errors of `add_user`."""
        request = users_pb2.UserChangeRequest(remove_role=users_pb2.RoleRemove(name=_name(name)))
        await self._change_users(request, timeout)

    async def _change_users(self, request: users_pb2.UserChangeRequest, timeout: Timeout) -> None:
        address, deadline = await self._home(timeout)
        request.cluster_id = self._connected().tracker.cluster_id
        await self._ask_good_node(address, USER_CHANGE, request, deadline)

    async def _home(self, timeout: Timeout) -> tuple[str, float]:
        """Return the address of the node to ask, and the deadline. It is the client's home node, not the
        leader: the client's token may be that node's own secret, which no other node accepts.
        """
        connections = self._connected()
        timeout_s = self._timeout_s(timeout)
        deadline = connections.loop.time() + timeout_s
        return await connections.tracker.find_home(deadline, timeout_s), deadline


def new_token() -> str:
    """Return a new token: 256 random bits."""
    return TOKEN_PREFIX + secrets.token_urlsafe(TOKEN_BYTES)


def token_hash(token: str) -> bytes:
    """Return what the cluster stores instead of a token."""
    return hashlib.sha256(token.encode()).digest()


def parse_right(text: str) -> users_pb2.Right:
    """Return the right for a string as `set_role` takes it. The cluster checks its action."""
    action, space, prefix = limits.check_str(text, "rights").partition(" ")
    if space and not prefix:
        # A shell makes this of "rw $PREFIX" if the variable is not set.
        raise InvalidArgumentError(
            f"{text!r} has a space but no prefix after it; write {action!r} if all keys are meant",
            field="rights",
        )
    raw = unescaped(prefix.removesuffix("*"), "rights")
    if ends_within_name(raw) and not prefix.endswith("*"):
        raise InvalidArgumentError(
            f"'{text}' would also cover longer names, such as {prefix}0. Write '{text}/' for the keys below"
            f" it, or '{text}*' for all keys that begin so",
            field="rights",
        )
    return users_pb2.Right(action=action, prefix=raw)


def _name(name: str) -> str:
    return limits.check_str(name, "name")


def _names(roles: Iterable[str]) -> list[str]:
    if isinstance(roles, str):
        raise InvalidArgumentError("roles must be a list of str, got one str", field="roles")
    return [limits.check_str(role, "roles") for role in roles]
