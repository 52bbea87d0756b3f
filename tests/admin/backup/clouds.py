"""An imitation of Google Cloud Storage and Azure, with only the calls that a backup makes.

It follows the services' references, but can't prove that the real services behave the same. It keeps files in
memory and does not check signatures.
"""

from __future__ import annotations

import hashlib
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

PAGE = 3
"""How many files one page of a listing has."""
_TIMES = {"gs": "2026-01-01T00:00:00.000Z", "az": "Thu, 01 Jan 2026 00:00:00 GMT"}
_LISTS = {
    "gs": (
        "<ListBucketResult>{files}{more}</ListBucketResult>",
        "<Contents><Key>{name}</Key><Size>{size}</Size><LastModified>{time}</LastModified></Contents>",
        "<NextContinuationToken>{more}</NextContinuationToken>",
        "continuation-token",
    ),
    "az": (
        "<EnumerationResults><Blobs>{files}</Blobs>{more}</EnumerationResults>",
        "<Blob><Name>{name}</Name><Properties><Last-Modified>{time}</Last-Modified>"
        "<Content-Length>{size}</Content-Length><Content-Type></Content-Type><Etag></Etag></Properties></Blob>",
        "<NextMarker>{more}</NextMarker>",
        "marker",
    ),
}


class _Handler(BaseHTTPRequestHandler):
    """Answers requests for /BUCKET/FILE. The bucket `gs` speaks Google's protocol, and `az` Azure's."""

    protocol_version = "HTTP/1.1"
    files: dict[str, bytes]

    def _answer(self, code: int, content: bytes = b"", **headers: str) -> None:
        self.send_response(code)
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def _answer_file(self, code: int, content: bytes, body: bytes) -> None:
        etag = f'"{hashlib.md5(content).hexdigest()}"'
        self._answer(code, body, ETag=etag, Last_Modified=_TIMES["az"], x_goog_generation="1")

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        if url.query:
            self._list(url.path.strip("/"), {name: values[0] for name, values in parse_qs(url.query).items()})
        elif (content := self.files.get(unquote(url.path))) is None:
            self._answer(404)
        else:
            self._answer_file(200, content, content)

    def _list(self, bucket: str, query: dict[str, str]) -> None:
        whole, file, following, marker = _LISTS[bucket]
        names = sorted(path.removeprefix(f"/{bucket}/") for path in self.files)
        rest = [each for each in names if each.startswith(query["prefix"]) and each > query.get(marker, "")]
        page = rest[:PAGE]
        files = "".join(
            file.format(name=name, size=len(self.files[f"/{bucket}/{name}"]), time=_TIMES[bucket])
            for name in page
        )
        more = following.format(more=page[-1]) if len(rest) > PAGE else ""
        self._answer(200, whole.format(files=files, more=more).encode())

    def do_PUT(self) -> None:
        content, path = self._body(), unquote(self.path)
        if path in self.files and self.headers["x-goog-if-generation-match"] == "0":
            self._answer(412)
        elif path in self.files and self.headers["If-None-Match"] == "*":
            self._answer(409)
        else:
            self.files[path] = content
            self._answer_file(201, content, b"")

    def do_DELETE(self) -> None:
        self._answer(204 if self.files.pop(unquote(self.path), None) is not None else 404)

    def do_POST(self) -> None:
        """Remove files, which Azure's protocol does in batches."""
        parts = []
        for number, path in enumerate(re.findall(rb"DELETE (\S+) HTTP", self._body())):
            found = self.files.pop(unquote(path.decode()), None) is not None
            status = "202 Accepted" if found else "404 The specified blob does not exist."
            head = f"--b\r\nContent-Type: application/http\r\nContent-ID: {number}\r\n"
            parts.append(f"{head}\r\nHTTP/1.1 {status}\r\n\r\n")
        body = "".join(parts) + "--b--\r\n"
        self._answer(202, body.encode(), Content_Type="multipart/mixed; boundary=b")

    def _body(self) -> bytes:
        return self.rfile.read(int(self.headers["Content-Length"]))

    def log_message(self, *args: Any) -> None:
        """Say nothing."""


@contextmanager
def serve() -> Iterator[str]:
    """Yield the URL of a server on this machine, with two empty buckets."""
    handler = type("Handler", (_Handler,), {"files": {}})
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()
