"""What the clients of both stores share: asynchronous gRPC requests, and watches."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, Protocol

import grpc

from tests.proofs.differential.operations import Event, Refusal, Reply, Request, Watch, WatchAnswer

REQUEST_TIMEOUT_S = 20.0
WATCH_TIMEOUT_S = 10.0
"""How long the last event of a watch may take. It needs a second or two on a busy machine."""


class OpenWatch(Protocol):
    def collect(self, until: int) -> WatchAnswer:
        """Wait for an event of revision `until`, end the watch, and return all events."""
        ...

    def close(self) -> None: ...


class Ours(Protocol):
    """The client for our node, as the runner and the plants use it."""

    def begin(self, request: Request) -> Callable[[], Reply]:
        """Send a request in which all references are resolved. The returned function waits for the reply."""
        ...

    def watch(self, watch: Watch, start: int) -> OpenWatch:
        """Open a watch at revision `start`, and wait until the store confirms it. `watch.start` is
        ignored."""
        ...


class Call(NamedTuple):
    """A request, ready to be sent: the gRPC method, its message, and a function that converts the answer."""

    method: Callable[..., Any]
    message: Any
    read: Callable[[Any], Reply]


def ask(call: Call) -> Reply:
    """Send a unary request and return its reply."""
    try:
        return call.read(call.method(call.message, timeout=REQUEST_TIMEOUT_S))
    except grpc.RpcError as error:
        return refused(error)


def refused(error: grpc.RpcError) -> Reply:
    """Return the reply that stands for a failed call."""
    return Reply(None, Refusal(error.code().name, error.details() or ""))


class News(NamedTuple):
    """A message from the stream of a watch. `ending`: as in WatchAnswer if the watch has ended, else
    empty."""

    created: bool
    events: list[Event]
    ending: str = ""


class StreamWatch:
    """A watch with a gRPC stream of its own.

    Args:
        method: the stream-stream method.
        create: the message that opens the watch.
        read: converts a message of the stream into `News`.
    """

    def __init__(self, method: Callable[..., Any], create: object, read: Callable[[Any], News]) -> None:
        self._closed = threading.Event()
        self._read = read
        self._call = method(self._requests(create))
        self._events: list[Event] = []
        self._ending = ""
        self._receive(lambda news: news.created)

    def collect(self, until: int) -> WatchAnswer:
        if not self._has(until):
            self._receive(lambda news: self._has(until))
        self.close()
        return WatchAnswer(self._events, self._ending or "finished")

    def close(self) -> None:
        self._closed.set()
        self._call.cancel()

    def _has(self, revision: int) -> bool:
        return bool(self._events) and self._events[-1].kv.mod_revision >= revision

    def _receive(self, enough: Callable[[News], bool]) -> None:
        """Receive messages until `enough` is true for one, or the watch ends."""
        if self._ending:
            return
        late = threading.Timer(WATCH_TIMEOUT_S, self._call.cancel)
        late.start()
        try:
            for message in self._call:
                news = self._read(message)
                self._events += news.events
                if news.ending:
                    self._ending = news.ending
                if news.ending or enough(news):
                    return
            self._ending = "the stream ended"
        except grpc.RpcError as error:
            is_late = error.code() is grpc.StatusCode.CANCELLED
            self._ending = "late" if is_late else f"{error.code().name}: {error.details()}"
        finally:
            late.cancel()

    def _requests(self, create: object) -> Iterator[object]:
        yield create
        # gRPC closes the stream when this iterator ends.
        self._closed.wait()
