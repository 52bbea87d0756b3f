from raftstate.pb.v1 import common_pb2 as _common_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Right(_message.Message):
    __slots__ = ("action", "prefix")
    ACTION_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    action: str
    prefix: bytes
    def __init__(self, action: _Optional[str] = ..., prefix: _Optional[bytes] = ...) -> None: ...

class RoleRights(_message.Message):
    __slots__ = ("name", "rights")
    NAME_FIELD_NUMBER: _ClassVar[int]
    RIGHTS_FIELD_NUMBER: _ClassVar[int]
    name: str
    rights: _containers.RepeatedCompositeFieldContainer[Right]
    def __init__(self, name: _Optional[str] = ..., rights: _Optional[_Iterable[_Union[Right, _Mapping]]] = ...) -> None: ...

class User(_message.Message):
    __slots__ = ("name", "roles", "tokens")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    name: str
    roles: _containers.RepeatedScalarFieldContainer[str]
    tokens: int
    def __init__(self, name: _Optional[str] = ..., roles: _Optional[_Iterable[str]] = ..., tokens: _Optional[int] = ...) -> None: ...

class UserListRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class UserListResponse(_message.Message):
    __slots__ = ("header", "users", "roles", "open")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    OPEN_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.ResponseHeader
    users: _containers.RepeatedCompositeFieldContainer[User]
    roles: _containers.RepeatedCompositeFieldContainer[RoleRights]
    open: bool
    def __init__(self, header: _Optional[_Union[_common_pb2.ResponseHeader, _Mapping]] = ..., users: _Optional[_Iterable[_Union[User, _Mapping]]] = ..., roles: _Optional[_Iterable[_Union[RoleRights, _Mapping]]] = ..., open: _Optional[bool] = ...) -> None: ...

class UserExportRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ExportedUser(_message.Message):
    __slots__ = ("name", "roles", "token_hashes")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    TOKEN_HASHES_FIELD_NUMBER: _ClassVar[int]
    name: str
    roles: _containers.RepeatedScalarFieldContainer[str]
    token_hashes: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, name: _Optional[str] = ..., roles: _Optional[_Iterable[str]] = ..., token_hashes: _Optional[_Iterable[bytes]] = ...) -> None: ...

class UserExportResponse(_message.Message):
    __slots__ = ("header", "users", "roles", "open")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    OPEN_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.ResponseHeader
    users: _containers.RepeatedCompositeFieldContainer[ExportedUser]
    roles: _containers.RepeatedCompositeFieldContainer[RoleRights]
    open: bool
    def __init__(self, header: _Optional[_Union[_common_pb2.ResponseHeader, _Mapping]] = ..., users: _Optional[_Iterable[_Union[ExportedUser, _Mapping]]] = ..., roles: _Optional[_Iterable[_Union[RoleRights, _Mapping]]] = ..., open: _Optional[bool] = ...) -> None: ...

class UserAdd(_message.Message):
    __slots__ = ("name", "roles", "token_hash")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    TOKEN_HASH_FIELD_NUMBER: _ClassVar[int]
    name: str
    roles: _containers.RepeatedScalarFieldContainer[str]
    token_hash: bytes
    def __init__(self, name: _Optional[str] = ..., roles: _Optional[_Iterable[str]] = ..., token_hash: _Optional[bytes] = ...) -> None: ...

class UserRemove(_message.Message):
    __slots__ = ("name", "last")
    NAME_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    name: str
    last: bool
    def __init__(self, name: _Optional[str] = ..., last: _Optional[bool] = ...) -> None: ...

class UserRotate(_message.Message):
    __slots__ = ("name", "token_hash", "keep")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOKEN_HASH_FIELD_NUMBER: _ClassVar[int]
    KEEP_FIELD_NUMBER: _ClassVar[int]
    name: str
    token_hash: bytes
    keep: bool
    def __init__(self, name: _Optional[str] = ..., token_hash: _Optional[bytes] = ..., keep: _Optional[bool] = ...) -> None: ...

class UserRoles(_message.Message):
    __slots__ = ("name", "roles")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    name: str
    roles: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., roles: _Optional[_Iterable[str]] = ...) -> None: ...

class RoleRemove(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class UserChangeRequest(_message.Message):
    __slots__ = ("cluster_id", "add", "remove", "rotate", "set_roles", "set_role", "remove_role")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    ADD_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    ROTATE_FIELD_NUMBER: _ClassVar[int]
    SET_ROLES_FIELD_NUMBER: _ClassVar[int]
    SET_ROLE_FIELD_NUMBER: _ClassVar[int]
    REMOVE_ROLE_FIELD_NUMBER: _ClassVar[int]
    cluster_id: int
    add: UserAdd
    remove: UserRemove
    rotate: UserRotate
    set_roles: UserRoles
    set_role: RoleRights
    remove_role: RoleRemove
    def __init__(self, cluster_id: _Optional[int] = ..., add: _Optional[_Union[UserAdd, _Mapping]] = ..., remove: _Optional[_Union[UserRemove, _Mapping]] = ..., rotate: _Optional[_Union[UserRotate, _Mapping]] = ..., set_roles: _Optional[_Union[UserRoles, _Mapping]] = ..., set_role: _Optional[_Union[RoleRights, _Mapping]] = ..., remove_role: _Optional[_Union[RoleRemove, _Mapping]] = ...) -> None: ...

class UserChangeResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _common_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_common_pb2.ResponseHeader, _Mapping]] = ...) -> None: ...
