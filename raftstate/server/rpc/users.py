"""The Users service: users, roles and their rights."""

from __future__ import annotations

from contextlib import suppress

from raftstate.errors import InvalidArgumentError, RaftstateError, UnimplementedError
from raftstate.pb.v1 import users_pb2
from raftstate.server.machine.rows.user_records import (
    PutRole,
    PutUser,
    RemoveRole,
    RemoveUser,
    Right,
    Role,
    RotateToken,
    UserChange,
)
from raftstate.server.machine.types import USERS_SINCE, ChangeUsers, Done
from raftstate.server.machine.users import check_change
from raftstate.server.node.local_service import LocalService
from raftstate.server.node.versions import refuse_too_new_change
from raftstate.server.rpc.access import CONFIRM_S
from raftstate.server.rpc.conversion import present_header, write_header
from raftstate.server.rpc.refusals import raise_if_fault
from raftstate.server.rpc.validation import check_cluster
from raftstate.server.rpc.writing import apply_item


class UserHandlers:
    """Answers for one node."""

    def __init__(self, service: LocalService) -> None:
        self._service = service

    async def list(self, _request: users_pb2.UserListRequest, timeout_s: float) -> users_pb2.UserListResponse:
        """Return all users and roles, with every change that was acknowledged before."""
        service = self._service
        await service.confirm_users(0, timeout_s=timeout_s)
        directory = service.users.directory
        response = users_pb2.UserListResponse(header=present_header(service), open=service.users.is_open)
        for user in directory.users:
            response.users.add(name=user.name, roles=user.roles, tokens=len(user.token_hashes))
        response.roles.extend(map(_role_message, directory.roles))
        return response

    async def export(
        self, _request: users_pb2.UserExportRequest, timeout_s: float
    ) -> users_pb2.UserExportResponse:
        """Return the same as `list`, but with the hashes of the tokens."""
        service = self._service
        await service.confirm_users(0, timeout_s=timeout_s)
        users = service.users
        response = users_pb2.UserExportResponse(header=present_header(service), open=users.is_open)
        for user in users.directory.users:
            response.users.add(name=user.name, roles=user.roles, token_hashes=user.token_hashes)
        response.roles.extend(map(_role_message, users.directory.roles))
        return response

    async def change(
        self, request: users_pb2.UserChangeRequest, timeout_s: float
    ) -> users_pb2.UserChangeResponse:
        """Change users or roles."""
        service = self._service
        if service.machine_version < USERS_SINCE:
            raise UnimplementedError(
                f"users need machine version {USERS_SINCE}, and the cluster is at {service.machine_version};"
                " it moves there by itself once all members are up"
            )
        check_cluster(request.cluster_id, service.cluster_id)
        change = _change_of(request)
        raise_if_fault(check_change(change) or await refuse_too_new_change(service, change, timeout_s))
        item = ChangeUsers(change, request.cluster_id)
        index, revision, _ = await apply_item(service, item, Done, timeout_s=timeout_s)
        # The client's next call may come to this node, too, and must see the change. Even if this fails, the
        # change is made.
        with suppress(RaftstateError):
            await service.confirm_users(0, timeout_s=CONFIRM_S)
        return users_pb2.UserChangeResponse(header=write_header(service, index=index, revision=revision))


def _role_message(role: Role) -> users_pb2.RoleRights:
    rights = (users_pb2.Right(action=right.action, prefix=right.prefix) for right in role.rights)
    return users_pb2.RoleRights(name=role.name, rights=rights)


def _change_of(request: users_pb2.UserChangeRequest) -> UserChange:
    match request.WhichOneof("change"):
        case "add":
            add = request.add
            return PutUser(add.name, list(add.roles), is_new=True, token_hash=add.token_hash)
        case "remove":
            return RemoveUser(request.remove.name, request.remove.last)
        case "rotate":
            rotate = request.rotate
            return RotateToken(rotate.name, rotate.token_hash, rotate.keep)
        case "set_roles":
            return PutUser(request.set_roles.name, list(request.set_roles.roles), is_new=False)
        case "set_role":
            role = request.set_role
            return PutRole(role.name, [Right(right.action, right.prefix) for right in role.rights])
        case "remove_role":
            return RemoveRole(request.remove_role.name)
    raise InvalidArgumentError("a request must hold a change, got none", field="change")
