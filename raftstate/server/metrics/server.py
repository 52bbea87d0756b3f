"""A node's HTTP endpoints: /metrics, /livez and /readyz."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from http import HTTPStatus

from raftstate._util.threads import Workers
from raftstate._util.tls_listener import Security
from raftstate.server.metrics.exposition import CONTENT_TYPE, Exposition
from raftstate.server.metrics.http import HttpServer, Query, Response
from raftstate.server.metrics.metric_types import Sources, read_all
from raftstate.server.metrics.metrics import METRICS
from raftstate.server.metrics.probes import Check, alive, ready

OVERDUE_TICK_TURNS = 4
"""After a stall, the driver's tick takes some turns of the event loop. The liveness probe lets it go first,
because a node that was only slow must not be restarted.
"""


class OpsServer:
    """The HTTP port of a node.

    Args:
        sources: the components of the node that metrics and probes read.
        now_ns: the driver's monotonic clock.
        security: see `HttpServer`.
        token: returns the token that /metrics requires; None: it needs none.
    """

    def __init__(
        self,
        sources: Sources,
        now_ns: Callable[[], int],
        security: Security | None = None,
        token: Callable[[], str] | None = None,
    ) -> None:
        self._sources = sources
        self._now_ns = now_ns
        self._exposition = Exposition()
        self._thread = Workers("raftstate-metrics")
        handlers = {"/metrics": self._metrics, "/livez": self._livez, "/readyz": self._readyz}
        self._http = HttpServer(handlers, security, {} if token is None else {"/metrics": token})

    async def start(self, host: str, port: int) -> int:
        """Start listening and return the port. Raises `ConfigError` if the address can't be bound."""
        return await self._http.start(host, port)

    async def close(self) -> None:
        """Stop listening."""
        await self._http.close()
        self._thread.shutdown(cancel_futures=True)

    async def _metrics(self, _query: Query) -> Response:
        readings = read_all(METRICS, self._sources)
        loop = asyncio.get_running_loop()
        text = await loop.run_in_executor(self._thread, self._exposition.text, readings)
        return Response(HTTPStatus.OK, text, CONTENT_TYPE)

    async def _livez(self, query: Query) -> Response:
        for _ in range(OVERDUE_TICK_TURNS):
            await asyncio.sleep(0)
        return _probe_response("livez", alive(self._sources.driver, self._now_ns()), query)

    async def _readyz(self, query: Query) -> Response:
        return _probe_response("readyz", ready(self._sources.driver), query)


def waiting_server(reason: str, security: Security | None = None) -> HttpServer:
    """Return an HTTP server for a node that is still waiting for other nodes. It reports the node as live, so
    that nobody restarts it, but not as ready.
    """

    async def livez(query: Query) -> Response:
        return _probe_response("livez", [Check("process", "")], query)

    async def readyz(query: Query) -> Response:
        return _probe_response("readyz", [Check("place", reason)], query)

    return HttpServer({"/livez": livez, "/readyz": readyz}, security)


def _probe_response(what: str, checks: Iterable[Check], query: Query) -> Response:
    """Answer a probe: "ok", or one line for each check with `verbose` or if a check fails."""
    results = list(checks)
    passed = not any(check.reason for check in results)
    lines = [
        f"[-]{check.name} failed: {check.reason}" if check.reason else f"[+]{check.name} ok"
        for check in results
    ]
    verdict = f"{what} check {'passed' if passed else 'failed'}"
    body = "ok\n" if passed and "verbose" not in query else "\n".join([*lines, verdict]) + "\n"
    return Response(HTTPStatus.OK if passed else HTTPStatus.SERVICE_UNAVAILABLE, body.encode())
