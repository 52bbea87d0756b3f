"""Runs `raftstate ui` as a process, and talks to it."""

from __future__ import annotations

import json
import os
import socket
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPMessage, HTTPResponse, HTTPSConnection
from typing import Any, NamedTuple
from urllib.parse import urlencode, urlsplit

import msgspec

import raftstate
from raftstate.supervisor import LocalCluster
from raftstate.ui.routes import VIEWS, arguments_of
from tests.support.waiting import until

TIMEOUT_S = 60


class Answer(NamedTuple):
    status: int
    headers: HTTPMessage
    text: str

    @property
    def json(self) -> Any:
        return json.loads(self.text)


class Server(NamedTuple):
    """A running server. `headers` go with each request. `link` logs in; empty: only users get in."""

    url: str
    pid: int
    headers: dict[str, str] = {}  # noqa: RUF012 (never changed)
    tls: ssl.SSLContext | None = None
    link: str = ""

    def as_stranger(self) -> Server:
        return self._replace(headers={})

    def after_link(self) -> Server:
        """Return the server as a browser sees it that has followed the link."""
        answer = self.ask(self.link.removeprefix(self.url))
        return self.having(Cookie=answer.headers["set-cookie"].partition(";")[0])

    def having(self, **headers: str) -> Server:
        return self._replace(headers=self.headers | {k.replace("_", "-"): v for k, v in headers.items()})

    @contextmanager
    def opened(self, path: str, body: bytes | None = None, /, **query: Any) -> Iterator[HTTPResponse]:
        where, more = urlsplit(self.url).netloc, {"context": self.tls} if self.tls else {}
        kind = HTTPSConnection if self.tls else HTTPConnection
        with closing(kind(where, timeout=TIMEOUT_S, **more)) as connection:
            whole = f"{path}?{urlencode(query)}" if query else path
            connection.request("GET" if body is None else "POST", whole, body, self.headers)
            with connection.getresponse() as response:
                yield response

    def ask(self, path: str, body: bytes | None = None, /, **query: Any) -> Answer:
        with self.opened(path, body, **query) as response:
            return Answer(response.status, response.headers, response.read().decode())

    def get(self, name: str, /, **query: Any) -> Any:
        """Return the JSON of a call that succeeds."""
        answer = self.ask(f"/api/{name}", **query)
        assert answer.status == 200, answer.text
        return answer.json

    def home(self) -> Any:
        """Return Home once it has all its figures. It does not wait for a store that is slow."""

        def complete_home() -> Any:
            home = self.get("home")
            return home["contents"]["queues"] is not None and home

        return until(complete_home, lambda: self.get("home"))

    def post(self, name: str, /, **arguments: Any) -> Answer:
        with_token = self.having(X_Page_Token=self.get("me")["page_token"])
        return with_token.ask(f"/api/{name}", json.dumps(arguments).encode())

    @contextmanager
    def events(self, path: str, /, **query: Any) -> Iterator[Iterator[dict[str, Any]]]:
        """Open a stream. Each event is a dict of its fields, with `data` decoded."""

        def parsed(response: HTTPResponse) -> Iterator[dict[str, Any]]:
            event, beats = {}, 0
            for line in response:
                name, _, value = line.decode().rstrip("\n").partition(": ")
                beats = beats + 1 if name == ":" else beats
                assert beats < TIMEOUT_S / 5, "no event has come"
                if name in ("id", "event", "data"):
                    event[name] = json.loads(value) if name == "data" else value
                elif not name and event:
                    yield event
                    event, beats = {}, 0

        with self.opened(path, **query) as response:
            assert response.status == 200, response.read()
            yield parsed(response)


@contextmanager
def serving(url: str, *options: object, token: str = "") -> Iterator[Server]:
    """Run the command. At the end, check that it stops tidily, and has logged no traceback."""
    command = [
        sys.executable,
        "-m",
        "raftstate",
        "ui",
        "--url",
        url,
        "--port",
        "0",
        "--json",
        *map(str, options),
    ]
    environment = os.environ | {"RAFTSTATE_TOKEN": token, "RAFTSTATE_TOKEN_FILE": ""}
    with (
        tempfile.TemporaryFile("w+") as log,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, env=environment) as process,
    ):
        try:
            if line := process.stdout.readline():
                told = json.loads(line)
                server = Server(told["url"].rstrip("/"), process.pid, link=told.get("link", ""))
                yield server.after_link() if server.link else server
        finally:
            process.terminate()
            try:
                code = process.wait(TIMEOUT_S)
            finally:
                process.kill()
                log.seek(0)
                print(said := log.read(), file=sys.stderr, end="")
        assert (code, "Traceback" in said) == (0, False), said


def close(cluster: LocalCluster, **rights: list[str]) -> dict[str, str]:
    """Add a user for each list of rights, and the administrator alice. Return their tokens."""
    node = cluster.nodes[0]
    owner = (node.data / "data" / "owner-token").read_text().strip()
    with raftstate.connect(node.endpoint, token=owner, timeout=TIMEOUT_S) as root:
        for name, its in rights.items():
            root.set_role(name, its)
        return {name: root.add_user(name, [name]) for name in rights} | {
            "alice": root.add_user("alice", ["admin"])
        }


def whole(server, view, field, within=None, **query):
    """Return a field of all items of a list, page by page."""
    found, after = [], ""
    while after is not None:
        page = server.get(view, after=after, **query)
        page = page[within] if within else page
        found += [item[field] for item in page["items"]]
        after = page["next"]
    return found


def open_all_pages(server):
    """Return the status of each page. Each thing is called 1."""
    statuses = {}
    for name, view in VIEWS.items():
        fields = msgspec.structs.fields(arguments_of(view.read))
        query = {each.encode_name: 1 for each in fields if each.required or each.name == "owner"}
        statuses[name] = server.ask(f"/{name}", **query).status
    return statuses


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
