"""The threads that call and watch all the time.

Most clients stay with one node, whatever it answers. They pause between calls, except while their node stops.
So each stop meets open calls and new streams, and the run needs little CPU in between.
"""

from __future__ import annotations

import itertools
import random
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial

import grpc

import raftstate
from chaos.restarts import streams
from chaos.restarts.calls import CallError, Etcd, Gateway, Library, Pipeline, Plain, Writer, open_channel
from chaos.restarts.notes import (
    ETCD,
    GATEWAY,
    KEYS,
    LAST_VALUE,
    LIBRARY,
    PIPELINE,
    PLAIN,
    WATCHED,
    WATCHERS,
    Call,
    Run,
    StreamEnd,
    Watcher,
    name_watcher,
)
from chaos.runner.tolerance import TIMEOUT_S

THREADS = 2
"""Of each client at each node."""
GETS = 0.25
"""Their share of the calls."""
PAUSE_S = 0.15
RETRY_S = 0.03
STAYS_S = 0.0, 0.3, 3.0
"""A watcher draws one of these for each stream. It leaves at the first event after that time."""


class Load:
    """All clients of a run. They write their notes into `run`.

    Args:
        run: gets the notes.
        store: the library's client.
        endpoints: the added round trip in ms -> node -> host:port for gRPC.
        gateways: node -> host:port for JSON.
    """

    def __init__(
        self,
        run: Run,
        store: raftstate.Client,
        endpoints: Mapping[int, Mapping[str, str]],
        gateways: Mapping[str, str],
    ) -> None:
        self.stopping: Collection[str] = ()
        """The nodes that are about to stop. Their clients don't pause."""
        self._run, self._store, self._endpoints, self._gateways = run, store, endpoints, gateways
        self._random = random.Random(f"{run.seed}/load")
        self._values = itertools.count(LAST_VALUE + 1)
        self._opened = ExitStack()
        self._callers: list[threading.Thread] = []
        self._watchers: list[threading.Thread] = []
        self._is_calling = self._is_watching = True

    def start(self) -> None:
        """Start all threads."""
        for node, endpoint in self._endpoints[0].items():
            plain, etcd = Plain(self._open(endpoint)), Etcd(self._open(endpoint))
            pipeline = Pipeline(self._open(endpoint), node, self._note_end)
            for _ in range(THREADS):
                gateway = self._opened.enter_context(closing(Gateway(self._gateways[node])))
                self._callers += [
                    self._spawn(self._call, PLAIN, node, plain, plain.get),
                    self._spawn(self._call, ETCD, node, etcd, etcd.get),
                    self._spawn(self._call, GATEWAY, node, gateway, gateway.get),
                    self._spawn(self._call, PIPELINE, node, pipeline, None),
                ]
        library = Library(self._store)
        self._callers += [self._spawn(self._call, LIBRARY, "", library, library.get) for _ in range(THREADS)]
        for client, round_trip_ms in WATCHERS:
            watches = self._watches(client, round_trip_ms)
            for first in range(len(watches)):
                watcher = Watcher(name_watcher(client, round_trip_ms))
                self._run.watchers.append(watcher)
                self._watchers.append(self._spawn(self._watch, watcher, watches[first:] + watches[:first]))

    def finish(self) -> None:
        """Wait for the open calls, and then until the watchers have the last event."""
        self._is_calling = False
        for thread in self._callers:
            thread.join()
        self._store.put(WATCHED, b"%d" % LAST_VALUE)
        end_s = time.monotonic() + TIMEOUT_S
        for thread in self._watchers:  # the verdict names the events that a late one lacks
            thread.join(max(0.0, end_s - time.monotonic()))

    def close(self) -> None:
        """Close all connections. The threads that are left end with them."""
        self._is_calling = self._is_watching = False
        self._opened.close()

    def put(self, client: str, node: str, writer: Writer) -> Call:
        """Put a new value, and note the call."""
        key, value = self._random.choice(KEYS), next(self._values)
        return self._note_call(Call(client, node, True, key, value, 0, 0), partial(writer.put, key, value))

    def _get(self, client: str, node: str, get: Callable[[str], int | None]) -> Call:
        key = self._random.choice(KEYS)
        return self._note_call(Call(client, node, False, key, None, 0, 0), partial(get, key))

    def _note_call(self, call: Call, send: Callable[[], int | None]) -> Call:
        call.began_ns = time.monotonic_ns()
        try:
            found = send()
        except CallError as error:
            call.outcome, call.status, call.text = error.outcome, error.status, error.text
        else:
            call.value = call.value if call.is_put else found
        call.ended_ns = time.monotonic_ns()
        self._run.calls.append(call)
        return call

    def _note_end(self, end: StreamEnd) -> None:
        if self._is_watching:  # otherwise `close` has ended it
            self._run.ends.append(end)

    def _call(self, client: str, node: str, writer: Writer, get: Callable[[str], int | None] | None) -> None:
        while self._is_calling:
            if get is not None and self._random.random() < GETS:
                call = self._get(client, node, get)
            else:
                call = self.put(client, node, writer)
            if not self._is_stopping(node):
                time.sleep(self._random.uniform(0, PAUSE_S))
            elif call.outcome != "ok":
                time.sleep(RETRY_S)

    def _is_stopping(self, node: str) -> bool:
        return node in self.stopping if node else bool(self.stopping)

    def _watches(self, client: str, round_trip_ms: int) -> list[tuple[str, streams.Watch]]:
        """Return each node with the function that watches there."""
        if client == LIBRARY:
            return [("", partial(streams.watch_library, self._store))]
        if client == GATEWAY:
            return [(node, partial(streams.watch_gateway, each)) for node, each in self._gateways.items()]
        watch = streams.watch_etcd if client == ETCD else streams.watch_plain
        endpoints = self._endpoints[round_trip_ms]
        return [(node, partial(watch, self._open(each))) for node, each in endpoints.items()]

    def _watch(self, watcher: Watcher, watches: Sequence[tuple[str, streams.Watch]]) -> None:
        """Watch until the last event. As Go's client does, go on at the next node at once."""
        failures = 0
        for node, watch in itertools.cycle(watches):
            if not self._is_watching or _has_last_event(watcher):
                return
            began_ns, streams_before = time.monotonic_ns(), watcher.streams
            try:
                self._follow(watcher, node, watch)
                failures = 0
            except CallError as error:
                was_served = watcher.streams > streams_before
                self._note_end(error.as_end(watcher.client, node, began_ns, was_served=was_served))
                failures += 1
            if failures >= len(watches):
                time.sleep(RETRY_S)

    def _follow(self, watcher: Watcher, node: str, watch: streams.Watch) -> None:
        """Note the events of one stream, until it is time for another."""
        leave_s = time.monotonic() + self._random.choice(STAYS_S)
        with closing(watch(watcher.events[-1].revision + 1 if watcher.events else 1)) as messages:
            for number, changes in enumerate(messages):
                watcher.streams += number == 0
                watcher.events += changes
                is_time = time.monotonic() > leave_s and not self._is_stopping(node)
                if changes and (is_time or _has_last_event(watcher)):
                    return
        raise CallError("unknown", "OK", "the stream has ended without an error")

    def _open(self, endpoint: str) -> grpc.Channel:
        return self._opened.enter_context(open_channel(endpoint))

    def _spawn(self, work: Callable[..., None], *arguments: object) -> threading.Thread:
        def report_errors() -> None:
            try:
                work(*arguments)
            except Exception as error:
                if self._is_watching:  # otherwise `close` has taken its connection
                    self._run.errors.append(f"a client has crashed: {error!r}")
                    raise

        thread = threading.Thread(target=report_errors, daemon=True)
        thread.start()
        return thread


def _has_last_event(watcher: Watcher) -> bool:
    return bool(watcher.events) and watcher.events[-1].value == LAST_VALUE
