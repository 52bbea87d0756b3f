"""The client for threads. It wraps `AsyncClient`, whose event loop runs on a separate thread."""

from __future__ import annotations

import asyncio
import inspect
import threading
import weakref
from collections.abc import Callable, Coroutine, Iterable
from contextlib import closing
from datetime import timedelta
from itertools import count
from types import TracebackType
from typing import Any, Self, TypeVar

from raftstate._util.exit_cleanup import at_end
from raftstate._util.loop_calls import Call, cut_off_error
from raftstate._util.sync_wrapper import blocking, opening, reading, repr_of_async
from raftstate._util.threads import on_own_thread
from raftstate.client.api.models.models import SyncModelCalls
from raftstate.client.api.models.workers import SyncWorkerCalls
from raftstate.client.async_client import AsyncClient
from raftstate.client.connection.connections import to_nodes
from raftstate.client.connection.transport import Transport
from raftstate.client.coordination.election import Election
from raftstate.client.coordination.lease import Lease
from raftstate.client.coordination.lock import Lock
from raftstate.client.coordination.registration import Registration
from raftstate.client.coordination.semaphore import Semaphore
from raftstate.client.runtime import fork
from raftstate.client.runtime.borrowing import CallerThread, Loan
from raftstate.client.runtime.cluster_thread import share_thread
from raftstate.client.runtime.greenlets import require_threads
from raftstate.client.runtime.in_place import run_in_place
from raftstate.client.runtime.loop_thread import LoopThread, SharedLoop
from raftstate.client.scan import Scan
from raftstate.client.shared.rate_limit import RateLimit
from raftstate.client.together import AsyncTogether, Together, joinable
from raftstate.client.txn import Txn
from raftstate.client.watch.mirror import Mirror
from raftstate.client.watch.sync import Watch
from raftstate.errors import ClosedError, FailedPreconditionError, InvalidArgumentError
from raftstate.models.base.turns import Turn
from raftstate.protocol import limits
from raftstate.protocol.limits import TIMEOUT_S_DEFAULT, BytesLike, Key
from raftstate.protocol.types import KeyValue, PutResult, Timeout

T = TypeVar("T")


class Client(SyncModelCalls[AsyncClient], SyncWorkerCalls):
    """A client that any number of threads may share.

    Use it in a `with` block, or call `close`. Otherwise it is closed when the process ends. After a `with`
    block, you can enter it again. A forked child may go on using it.

    Calls, arguments, results and errors are those of `AsyncClient`. Each call blocks its thread until it is
    done. Ctrl-C cancels it.

    `open_store`: opens an embedded store at once. The client then runs on the store's thread. `make_async`:
    makes the `AsyncClient` from the other arguments.
    """

    def __init__(
        self,
        endpoints: tuple[str, ...],
        *,
        timeout: float | timedelta = TIMEOUT_S_DEFAULT,
        cluster_id: int = 0,
        transport: Callable[[], Transport] = to_nodes,
        open_store: Callable[[], SharedLoop] | None = None,
        make_async: Callable[..., AsyncClient] = AsyncClient,
    ) -> None:
        self._async = make_async(endpoints, timeout=timeout, cluster_id=cluster_id, transport=transport)
        self._acquire_loop = open_store or share_thread
        # Reentrant, because a signal handler may take it. The store's own threads never take it.
        self._starting = threading.RLock()
        self._thread: LoopThread | None = None
        self._closed = False
        self._may_reopen = False
        """Whether the end of a `with` block has closed it. A web application's tests enter that again."""
        self._why_closed = "the client is closed; connect again"
        self._finalizer: weakref.finalize[..., Client] | None = None
        fork.reset_in_child(self)
        if open_store is not None:
            self._start_thread()  # at once, so that problems with the store show here

    __repr__ = repr_of_async

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The addresses in the URL."""
        return self._async.endpoints

    @property
    def timeout_s(self) -> float:
        """The default timeout of all calls."""
        return self._async.timeout_s

    def __enter__(self) -> Self:
        with self._starting:
            if self._closed and self._may_reopen:
                self._closed = self._async._closed = False
                self._thread = self._finalizer = None
        if self._closed:
            raise ClosedError(self._why_closed)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        may_reopen = self._may_reopen or not self._closed
        self.close()
        self._may_reopen = may_reopen

    def close(self) -> None:
        """End the session and the connections.

        Pending calls raise `ClosedError`, or `IndefiniteError` for writes that were already sent.
        """
        with self._starting:
            self._closed, self._may_reopen = True, False
            finalizer = self._finalizer
            thread = self._thread
        if thread is not None and finalizer is not None and finalizer.detach() is not None:
            thread.stop(self._async)

    put = blocking(AsyncClient.put)

    def put_many(
        self,
        items: Iterable[tuple[Key, BytesLike]],
        *,
        owner: str | None = None,
        timeout: Timeout = None,
    ) -> list[PutResult]:
        """Store many pairs, as fast as the cluster takes them; see `AsyncClient.put_many`. The items are
        checked and taken from their iterator on the calling thread.
        """
        return self._run(self._async.put_many(list(limits.check_items(items)), owner=owner, timeout=timeout))

    delete = blocking(AsyncClient.delete)
    compact = blocking(AsyncClient.compact)
    erase = blocking(AsyncClient.erase)
    erase_progress = blocking(AsyncClient.erase_progress)

    def txn(self) -> Txn:
        """Begin a transaction; see `AsyncClient.txn`."""
        return Txn(self._async._write, self._run)

    get = reading(AsyncClient.get)

    def get_many(
        self, keys: Iterable[Key], *, revision: int | None = None, timeout: Timeout = None
    ) -> list[KeyValue | None]:
        """Return the pairs under many keys, all at one revision; see `AsyncClient.get_many`."""
        # A generator runs in this thread, because it may use the client itself.
        wanted = limits.encode_keys(keys)
        return self._run_read(lambda: self._async.get_many(wanted, revision=revision, timeout=timeout))

    range = reading(AsyncClient.range)
    scan = opening(AsyncClient.scan, Scan)
    revision_at = blocking(AsyncClient.revision_at)

    def read_from(self, endpoint: str) -> None:
        """Use this node for watches, and for reads that need no leader; see `AsyncClient.read_from`."""

        async def choose() -> None:
            self._async.read_from(endpoint)

        self._run(choose())

    lease = opening(AsyncClient.lease, Lease)
    leases = blocking(AsyncClient.leases)
    register = opening(AsyncClient.register, Registration)
    lock = opening(AsyncClient.lock, Lock)
    semaphore = opening(AsyncClient.semaphore, Semaphore)
    election = opening(AsyncClient.election, Election)
    rate_limit = opening(AsyncClient.rate_limit, RateLimit)
    watch = opening(AsyncClient.watch, Watch)
    mirror = opening(AsyncClient.mirror, Mirror)

    status = blocking(AsyncClient.status)
    transfer_leader = blocking(AsyncClient.transfer_leader)
    _direct = blocking(AsyncClient._direct)
    defragment = blocking(AsyncClient.defragment)
    members = blocking(AsyncClient.members)
    add_member = blocking(AsyncClient.add_member)
    promote_member = blocking(AsyncClient.promote_member)
    remove_members = blocking(AsyncClient.remove_members)
    replace_member = blocking(AsyncClient.replace_member)

    users = blocking(AsyncClient.users)
    add_user = blocking(AsyncClient.add_user)
    remove_user = blocking(AsyncClient.remove_user)
    rotate_token = blocking(AsyncClient.rotate_token)
    set_user_roles = blocking(AsyncClient.set_user_roles)
    set_role = blocking(AsyncClient.set_role)
    remove_role = blocking(AsyncClient.remove_role)

    forget = blocking(AsyncClient.forget)
    upkeep = blocking(AsyncClient.upkeep)

    def together(
        self,
        function: Callable[[Together], T],
        *,
        connection: object = None,
        guard_lists: bool = True,
        timeout: Timeout = None,
    ) -> T:
        """Call a function, and commit all that it has written in one step; see `AsyncClient.together`. The
        function is a plain one, and runs on the calling thread.
        """
        if inspect.iscoroutinefunction(function):
            raise InvalidArgumentError(
                "together() got a coroutine function; only a client of `raftstate.connect_async` takes those",
                field="function",
            )
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise InvalidArgumentError(
                "together() got a generator function, whose body would not run; return a list instead",
                field="function",
            )
        attempts = count()
        loan = Loan(self._async)
        with (
            closing(CallerThread(loan, self._finish)) as caller,
            Turn(self._async, timeout).from_thread() as turn,
        ):
            transaction = (
                None if connection is None else joinable(self._async).join(connection, loan, caller.call)
            )
            run = self._run if transaction is None else caller.run
            while True:
                attempt = AsyncTogether(self._async, timeout, guard_lists)
                try:
                    run(attempt._begin(next(attempts), transaction))
                    result = function(Together(attempt, run))
                    if run(attempt._commit(turn)):
                        return result
                except Exception:
                    if not attempt.is_outdated:
                        raise
                finally:
                    attempt._end()

    def _run(self, coroutine: Coroutine[Any, Any, T], /) -> T:
        return self._finish(Call(coroutine), None)

    def _run_read(self, read: Callable[[], Coroutine[Any, Any, T]]) -> T:
        # The cache of encryption keys belongs to the loop's thread.
        if self._async._in_place is None or self._async.encryption or self._closed or on_own_thread():
            return self._run(read())
        return run_in_place(read, self._run)

    def _finish(self, call: Call[T], meanwhile: Callable[[], None] | None) -> T:
        try:
            self._begin(call)
            if meanwhile is not None:
                meanwhile()
            return call.result()
        except asyncio.CancelledError as error:
            raise cut_off_error() from error
        except BaseException:
            call.abandon()
            raise

    def _begin(self, call: Call[Any]) -> None:
        if on_own_thread():
            raise FailedPreconditionError(
                "one of the store's own threads can't wait for the store; nothing was sent. The garbage"
                " collector runs finalizers (__del__) on any thread: make the call before that, as in a with"
                " block, or have the finalizer pass it on to a thread of yours"
            )
        thread = self._thread
        if thread is None or self._closed:
            thread = self._start_thread()
        thread.begin(call)

    def _start_thread(self) -> LoopThread:
        with self._starting:
            if self._thread is None and not self._closed:
                require_threads()
                self._adopt(LoopThread(self._acquire_loop()))
            if self._thread is None or self._closed:
                raise ClosedError(self._why_closed)
            return self._thread

    def _adopt(self, thread: LoopThread) -> None:
        finalizer = weakref.finalize(self, thread.abandon, self._async)
        finalizer.atexit = False
        if self._thread is None and not self._closed:
            self._thread, self._finalizer = thread, finalizer
            _open_clients.add(self)
        else:  # meanwhile a signal handler used or closed the client
            finalizer.detach()
            thread.abandon(AsyncClient(self.endpoints))

    def _close_at_end(self) -> None:
        if not self._closed:
            self._why_closed = (
                "the client was closed at the end of the process. A function of atexit can use it if it is"
                " registered after `import raftstate`"
            )
            self.close()

    def _reset_after_fork(self) -> None:
        # A thread that does not exist in this process may hold the old lock for ever.
        self._starting = threading.RLock()
        if self._finalizer is not None:
            self._finalizer.detach()
        fork.kept.append(self._thread)
        self._finalizer = self._thread = None


_open_clients: weakref.WeakSet[Client] = weakref.WeakSet()


def _close_all() -> None:
    for client in list(_open_clients):
        client._close_at_end()


at_end(_close_all)
