"""Identifies callers and checks their rights, once for each request, on the node that receives it.

A call proves its user by a token, or by the certificate of its connection. The user's rights come from this
node's copy of the replicated state. That copy may be behind, so the node asks the leader to confirm it
whenever it could be older than `RIGHTS_MS_MAX`. So a withdrawn right ends everywhere within that time, and a
node that is cut off refuses all users. Before a node refuses a token or a request, it makes sure that it
knows every change so far, because the user may just have been given the right.

A cluster without an administrator is open to everybody. A node that has not heard yet that the cluster was
closed still shows its state to everybody. That reveals nothing new, because everything in it was written
while the cluster was open. Writes that such a node accepts are not run.

The owner's token is a secret file next to a node's data. Its readers may do everything through this node. The
first user is created in this way.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cached_property
from typing import Any

import msgspec

from raftstate.config.settings import CLIENT_MEMORY_BYTES_DEFAULT
from raftstate.errors import NoLeaderError, PermissionDeniedError, RaftstateError, UnauthenticatedError
from raftstate.pb.v1 import pipeline_pb2
from raftstate.server.machine.types import Code, Fault
from raftstate.server.machine.users import OWNER, Need, Rights, Users
from raftstate.server.node.eager import Eager, current
from raftstate.server.node.local_service import LocalService
from raftstate.server.rpc.budgets.files import ClientFiles
from raftstate.server.rpc.budgets.memory import Account, ClientMemory
from raftstate.server.rpc.budgets.reservations import Reservation, Reservations
from raftstate.server.rpc.budgets.rlimit import files_limit
from raftstate.server.rpc.required_rights import COMMANDS, METHODS

RIGHTS_MS_MAX = 700
"""A request is judged by rights that include every change up to this long before it arrived."""
POLL_S = 0.2
"""How often to check whether users or roles have changed, while streams are open."""
CONFIRM_S = 0.5
"""How long to wait for the leader to confirm the rights. Clients wait longer than this, and ask again."""
LEADER_CONFIRM_S = 3.0
"""The same for a new stream at the leader. If a slow leader refused it, the client would only come back."""


class Proof(msgspec.Struct, frozen=True, gc=False):
    """The proof of a caller's identity. `certificate`: the common name in the client's certificate."""

    token: str = ""
    certificate: str = ""
    address: str = ""


_NO_PROOF = Proof()
_NOBODY = "(nobody)", 0


class Caller:
    """The caller of a request or a stream. `gate` None: the program that the node runs in, which may do
    everything. `break_stream`: see `Account`.
    """

    is_admitted = True
    """False: the node has no room for its connection (`ClientFiles.admits`)."""
    is_in_line = False
    """Its call waits for one of etcd's locks. A drain leaves it alone, or it would lose its place."""
    upload: Reservation | None = None
    """The memory for the request that was read last, if that is large."""
    recheck: Callable[[], Awaitable[object]] | None = None
    """Called when users or roles have changed. Raises if the caller's stream must end. None stands for
    `rights`, which as a default would leave each call's objects to the garbage collector.
    """
    timer: asyncio.TimerHandle | None = None
    """Watches over the caller's stream. `close` cancels it."""
    _answer: Reservation | None = None
    _streaming: Eager | asyncio.Task[Any] | None = None
    """Runs the caller's stream."""
    _end_error: RaftstateError | None = None
    _users: Users | None = None
    _user: tuple[str, int] = _NOBODY
    """Its name and fingerprint in `_users`. A call needs them several times."""

    def __init__(
        self,
        gate: Gate | None = None,
        proof: Proof = _NO_PROOF,
        break_stream: Callable[[], None] = lambda: None,
    ) -> None:
        self._gate = gate
        self._proof = proof
        self._break_stream = break_stream
        self.is_program = gate is None
        self.address = "(this process)" if gate is None else proof.address or "(unknown)"
        self._token_hash = hash_of(proof.token) if proof.token else b""
        self._is_owner = gate is None or hmac.compare_digest(self._token_hash, gate.secret_hash)
        self._is_closed = False

    @cached_property
    def memory(self) -> Account:
        """The account of its stream. It is made at its first use, like `answer`. Few calls need them."""
        return Account(self._break_stream)

    @property
    def answer(self) -> Reservation:
        """The memory for the answer of a call, or for a stream that makes one answer at a time."""
        if self._answer is None:
            self._answer = self.new_answer()
            self._answer.is_closed = self._is_closed
        return self._answer

    def new_answer(self) -> Reservation:
        """Return the memory for one of a stream's many answers."""
        line = None if self._gate is None else self._gate.answers
        return Reservation(line, self._proof.address, self.memory)

    def new_upload(self) -> Reservation:
        """Return the memory for the copies of a large request."""
        line = None if self._gate is None else self._gate.uploads
        return Reservation(line, self._proof.address, self.memory)

    async def reserve_upload(self, size_bytes: int, copies_bytes: int, timeout_s: float | None) -> None:
        """Reserve `upload` for the copies of a request that has arrived. The request counts while it waits.

        Raises `ResourceExhaustedError`.
        """
        gate = self._gate
        upload = self.new_upload()
        self.upload = upload
        if gate is not None and not upload.take(copies_bytes):
            if not gate.memory.has_room(size_bytes) or gate.heap_room()[0] < 0:
                raise gate.uploads.refuse(f"a request of {size_bytes:,} bytes has no room to wait")
            with gate.memory.holding(Account(self._break_stream), self.address, size_bytes):
                await upload.wait(copies_bytes, timeout_s)

    def take_upload(self) -> Reservation:
        """Take over the memory of a stream's last request. It may not be reserved yet."""
        upload, self.upload = self.upload, None
        return upload or self.new_upload()

    def end_upload(self) -> None:
        """Give the memory of a unary call's request back."""
        if self.upload is not None:
            self.upload.close()

    def close(self) -> None:
        """Give all memory of a call back, because it has ended."""
        self._is_closed = True
        if self.timer is not None:
            self.timer.cancel()
        self.end_upload()
        if self._answer is not None:
            self._answer.close()

    @property
    def name(self) -> str:
        """The user's name, for the log."""
        return OWNER if self._gate is None else self.user_in(self._gate.service.users)[0]

    def user_in(self, users: Users) -> tuple[str, int]:
        """Return the caller's name among these users, and the fingerprint of its rights."""
        if users is not self._users:
            if self._is_owner:
                name: str | None = OWNER
            elif self._token_hash:
                name = users.by_token(self._token_hash)
            else:
                name = self._proof.certificate if self._proof.certificate in users else None
            self._user = _NOBODY if name is None else (name, users.fingerprint_of(name))
            self._users = users
        return self._user

    @property
    def name_and_fingerprint(self) -> tuple[str, int] | None:
        """The user's name, and a fingerprint of the user's rights as this node knows them now; None:
        everything is allowed. If this changes while a request waits, the rights have changed.
        """
        users = None if self._gate is None else self._gate.service.users
        return None if users is None or users.is_open else self.user_in(users)

    def is_known(self) -> bool:
        """Return whether the cluster is open or has this user, as far as this node knows now."""
        users = None if self._gate is None else self._gate.service.users
        return users is None or users.is_open or self.user_in(users) is not _NOBODY

    async def rights(
        self, *, max_age_ms: int | None = RIGHTS_MS_MAX, confirm_s: float = CONFIRM_S
    ) -> Rights | None:
        """Return the caller's rights; None: everything is allowed.

        Args:
            max_age_ms: how old this node's knowledge may be; None: any age.
            confirm_s: how long to wait for the leader to confirm it.

        Raises:
            UnauthenticatedError: the cluster has users, and the caller is none of them.
            NoLeaderError, DeadlineError: this node can't confirm the rights at present.
        """
        gate = self._gate
        if gate is None:
            return None
        service = gate.service
        if service.users.is_open:
            return None
        if self._is_owner:
            return service.users.rights_of(OWNER)
        if max_age_ms is not None:
            await service.confirm_users(max_age_ms, timeout_s=confirm_s)
        users = service.users
        if self.user_in(users) is _NOBODY:
            await service.confirm_users(0, timeout_s=CONFIRM_S)
            users = service.users
        if (user := self.user_in(users)) is _NOBODY:
            self.count_refusals("unauthenticated")
            given = "the given token belongs to no user (any more)" if self._token_hash else "none was given"
            if self._proof.certificate and not self._token_hash:
                given += f", and the certificate's name {self._proof.certificate!r} is no user"
            raise UnauthenticatedError(
                f"this cluster has users, and wants a token: {given}; set RAFTSTATE_TOKEN or "
                "RAFTSTATE_TOKEN_FILE, or give --token-file, or connect(token=...)"
            )
        return users.rights_of(user[0])

    async def authenticate_stream(self) -> None:
        """Check that the caller may open a stream. Raises as `rights`."""
        gate = self._gate
        is_leader = gate is not None and gate.service.leader_id == gate.service.node_id
        await self.rights(confirm_s=LEADER_CONFIRM_S if is_leader else CONFIRM_S)

    def count_refusals(self, reason: str, count: int = 1) -> None:
        """Count requests that were refused for the caller's token or rights."""
        if self._gate is not None:
            self._gate.refusals[reason] += count

    async def require(self, method: str, request: object) -> None:
        """Check that the caller may make a request. Raises as `rights`, and `PermissionDeniedError`."""
        if self._gate is None or (self._gate.service.users.is_open and not method.startswith("Users/")):
            return
        max_age_ms = RIGHTS_MS_MAX
        if method.startswith(("Users/", "Cluster/")):
            # A user who has just lost the right to manage the cluster could use that time to regain it.
            max_age_ms = 0
        rights = await self.rights(max_age_ms=None if method == "Cluster/Status" else max_age_ms)
        fault = None if rights is None else missing_right(rights, METHODS[method](request))
        if fault is not None:
            rights = await self.rights(max_age_ms=0)
            fault = None if rights is None else missing_right(rights, METHODS[method](request))
        if fault is not None:
            self.count_refusals("permission_denied")
            raise PermissionDeniedError(fault.message, field=fault.field)
        if rights is None and method.startswith("Users/") and not self._is_owner:
            raise PermissionDeniedError(
                "this cluster has no administrator, and is open to everybody. Until it has one, only the"
                " owner of a node can see or change users and roles: run the same command with"
                " `--data DIR` on a node's machine. DIR is the node's data directory"
            )

    @contextmanager
    def streaming(self) -> Iterator[None]:
        """Serve a stream in this context. If the caller loses the right to it, the stream ends, and this
        raises the reason. Raises `ResourceExhaustedError` if the node has no room for it.
        """
        if self._gate is None:
            yield
            return
        if not self.is_admitted:
            raise self._gate.files.refuse()
        if not self._gate.takes_streams:
            raise stopping_error()
        self._gate.memory.open_stream(self.memory, self.address)
        self._gate.track(self)
        try:
            with self.interruptible():
                yield
        finally:
            self.recheck = None
            self._gate.streaming.discard(self)
            self._gate.memory.close(self.memory)

    @contextmanager
    def interruptible(self) -> Iterator[None]:
        """Let `end_stream` interrupt only this block, which then raises its error. So a stream can stop
        reading, and still answer what it has read. After the block, `end_stream` does nothing.
        """
        if self._gate is None:
            yield
            return
        running = current()
        self._streaming = running
        try:
            yield
        except asyncio.CancelledError:
            if self._end_error is None or self._streaming is not running or running.uncancel():
                raise
            raise self._end_error from None
        finally:
            self._streaming = None

    def end_stream(self, error: RaftstateError) -> None:
        """End the caller's stream with this error, unless it has ended."""
        if self._streaming is not None and self._end_error is None:
            self._end_error = error
            self._streaming.cancel()


def stopping_error() -> NoLeaderError:
    """Return the error that sends a client of a stopping node to another one."""
    return NoLeaderError("this node is stopping")


PROGRAM = Caller()
current_caller: ContextVar[Caller] = ContextVar("current_caller", default=PROGRAM)
"""The caller of the request or stream that is being served."""


class Gate:
    """Identifies a node's callers, keeps their budgets, and ends the streams of those who lose their rights.

    Args:
        service: the node.
        secret: the node's owner's token; empty: there is none.
        files: the clients' share of the open files.
        memory_bytes: the memory for all streams and large answers.
    """

    def __init__(
        self,
        service: LocalService,
        secret: str = "",
        files: ClientFiles | None = None,
        memory_bytes: int = CLIENT_MEMORY_BYTES_DEFAULT,
    ) -> None:
        self.files = files or ClientFiles(files_limit())
        self.memory = ClientMemory(memory_bytes)
        self.answers = Reservations(self.memory, lambda: service.term)
        self.uploads = Reservations(self.memory, lambda: service.term)
        """Large requests have their own line, because they keep their memory while their answers wait."""
        self.heap_room: Callable[[], tuple[float, bool]] = lambda: (math.inf, False)
        """Returns how many bytes arriving requests may take, and whether memory is short already."""
        self.service = service
        self.set_secret(secret)
        self.refusals = {"unauthenticated": 0, "permission_denied": 0}
        """Refused requests. Those on a stream end no call, so gRPC's status codes don't show them."""
        self.streaming: set[Caller] = set()
        """The callers whose streams are open."""
        self.takes_streams = True
        """False in the last moments of a stop."""
        self._tracking: asyncio.Task[None] | None = None
        self.origins: dict[str, str] = {}
        """The real addresses of connections relayed within this machine; see `tls_listener.relay`."""

    def set_secret(self, secret: str) -> None:
        """Set the owner's token; empty: there is none."""
        self.secret_hash = hash_of(secret) if secret else b"none"
        """The hash of the owner's token. Without one, it equals no hash, and not the empty one, either."""

    def track(self, caller: Caller) -> None:
        """Make sure that a caller's stream ends soon after the caller has lost the right to it."""
        self.streaming.add(caller)
        if self._tracking is None:
            self._tracking = asyncio.get_running_loop().create_task(
                self._recheck_callers(self.service.users), name="raftstate-access"
            )

    async def _recheck_callers(self, seen: Users) -> None:
        """Check the callers of all streams again whenever users or roles have changed since `seen`. A stream
        itself only checks before it sends something, so a silent one would stay open.
        """
        try:
            while self.streaming:
                await asyncio.sleep(POLL_S)
                if self.service.users is seen:
                    continue
                seen = self.service.users
                for caller in list(self.streaming):
                    try:
                        await (caller.recheck or caller.rights)()
                    except RaftstateError as error:
                        caller.end_stream(error)
        finally:
            self._tracking = None


def hash_of(token: str) -> bytes:
    """Return the hash that is stored instead of a token. Tokens have 256 random bits, so a fast hash is
    enough.
    """
    return hashlib.sha256(token.encode()).digest()


def missing_right(rights: Rights, needs: Iterable[Need]) -> Fault | None:
    """Return a fault that names the first missing right; None: no right is missing."""
    for need in needs:
        if not rights.allow(need):
            return Fault(
                Code.PERMISSION_DENIED,
                f"user {rights.user} lacks the right {_describe_need(need)}; ask somebody who may manage "
                "users",
            )
    return None


def _describe_need(need: Need) -> str:
    if need.action not in ("r", "w"):
        return need.action
    if need.end == need.start + b"\x00":
        return f"{need.action} to the key {need.start!r}"
    end = "the last key" if need.end is None else repr(need.end)
    return f"{need.action} to all keys from {need.start!r} to {end}"


def denied_commands(batch: pipeline_pb2.CommandBatch, rights: Rights | None) -> dict[int, Fault]:
    """Return the faults of the commands that are not allowed, by position. `rights` None: everything is
    allowed.
    """
    faults: dict[int, Fault] = {}
    if rights is None:
        return faults
    writable = rights.keys["w"].prefixes
    readable = rights.keys["r"].prefixes
    for position, command in enumerate(batch.commands):
        if command.HasField("put"):  # nearly all commands are puts, and allowed
            put = command.put
            needs = put.needs
            if put.key.startswith(writable) and not put.prev_kv and (not needs or needs.startswith(readable)):
                continue
        kind = command.WhichOneof("op")
        if kind is None:
            continue  # it is refused as invalid
        fault = missing_right(rights, COMMANDS[kind](getattr(command, kind)))
        if fault is not None:
            faults[position] = fault
    return faults
