"""A stand-in for the buckets of S3, Google Cloud Storage and Azure, with quirks that a test can switch on.

It has only put, get, list and delete. It follows the services' references, but can't prove that the real
services behave the same. It keeps files in memory and does not check signatures.
`tests/real/buckets` uses real servers, for the quirks that those have.
"""

from __future__ import annotations

import base64
import hashlib
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

LOCATIONS = {"s3": "s3://s3/a/location", "gs": "gs://gs/a/location", "az": "az://az/a/location"}
"""A location in each bucket. A bucket speaks the protocol that it is named after."""
READER = "reader"
"""The id of S3 keys that may only read."""
PAGE = 3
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
_LISTS["s3"], _TIMES["s3"] = _LISTS["gs"], _TIMES["gs"]


@dataclass
class Cloud:
    """The files and the quirks of the three buckets. A path is /BUCKET/FILE.

    Attributes:
        page: how many files one page of a listing has.
        archived: files that are listed, but can't be read until they are written again.
        forbidden: files that nobody may read, as after their key was disabled.
        throttled: the statuses with which the next requests are answered, one each.
        full: the status and the code with which every upload is refused, however small it is.
        needs_checksum: an upload without a right checksum is refused, as under S3's Object Lock.
        refuses_checksum: an upload with a checksum is refused.
        conditions: "kept", "refused" with 501, or "ignored" in silence.
        has_ranges: False: a request for a range gets the whole file.
        is_fixed: says whether a file that exists can't be replaced.
        before: called with the method and the path of each request, before it is answered.
        requests: the method, the path and the status of each request.
    """

    url: str = ""
    files: dict[str, bytes] = field(default_factory=dict)
    page: int = 1_000
    archived: set[str] = field(default_factory=set)
    forbidden: set[str] = field(default_factory=set)
    throttled: list[int] = field(default_factory=list)
    full: tuple[int, str] | None = None
    needs_checksum: bool = False
    refuses_checksum: bool = False
    conditions: str = "kept"
    has_ranges: bool = True
    is_fixed: Callable[[str], bool] = lambda path: False
    before: Callable[[str, str], object] = lambda method, path: None
    requests: list[tuple[str, str, int]] = field(default_factory=list)

    @property
    def environment(self) -> dict[str, str]:
        """Fake credentials and this server's address, for all three protocols."""
        return {
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
            "AWS_REGION": "us-east-1",
            "AWS_ENDPOINT_URL": self.url,
            "GOOGLE_BEARER_TOKEN": "token",
            "GOOGLE_BASE_URL": self.url,
            "GOOGLE_ALLOW_HTTP": "true",
            "AZURE_STORAGE_ACCOUNT_NAME": "name",
            "AZURE_STORAGE_ACCOUNT_KEY": "a2V5",
            "AZURE_STORAGE_ENDPOINT": self.url,
            "AZURE_ALLOW_HTTP": "true",
        }

    def paths(self, part: str = "") -> set[str]:
        """Return the paths that contain a text. Fail if there is none."""
        found = {path for path in list(self.files) if part in path}
        assert found, f"no file has {part!r} in its path"
        return found

    def archive(self, part: str = "") -> None:
        """Archive the files whose paths contain a text."""
        self.archived |= self.paths(part)

    def expire(self, part: str = "") -> None:
        """Delete the files whose paths contain a text."""
        for path in self.paths(part):
            del self.files[path]


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    cloud: Cloud

    def handle(self) -> None:
        with suppress(ConnectionError):  # the client has given up
            super().handle()

    def _handle(self) -> None:
        url, cloud = urlsplit(self.path), self.cloud
        self.file, self.query = (
            unquote(url.path),
            {name: each[0] for name, each in parse_qs(url.query).items()},
        )
        self.bucket = self.file.split("/")[1]
        self.body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        cloud.before(self.command, self.file)
        signature = self.headers["Authorization"]
        if cloud.throttled:
            self._refuse(cloud.throttled.pop(), "SlowDown")
        elif not signature or (self.command != "GET" and f"Credential={READER}/" in signature):
            self._refuse(403, "AccessDenied")
        elif self.command == "GET":
            self._list() if self.query else self._get()
        elif self.command == "PUT":
            self._put()
        elif self.command == "DELETE":
            self._answer(204 if cloud.files.pop(self.file, None) is not None else 404)
        elif self.bucket == "az":
            self._delete_in_azure()
        else:  # a bulk delete, as SeaweedFS answers a user with the rights to one folder
            self._refuse(403, "AccessDenied")

    do_GET = do_PUT = do_DELETE = do_POST = _handle  # noqa: N815 - the names are those of `http.server`

    def _answer(self, code: int, content: bytes = b"", **headers: str) -> None:
        self.cloud.requests.append((self.command, self.file, code))
        self.send_response(code)
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def _refuse(self, code: int, name: str) -> None:
        self._answer(code, f"<Error><Code>{name}</Code><Message>{name}.</Message></Error>".encode())

    def _answer_file(self, code: int, content: bytes, body: bytes, **headers: str) -> None:
        etag = f'"{hashlib.md5(content).hexdigest()}"'
        self._answer(code, body, ETag=etag, Last_Modified=_TIMES["az"], x_goog_generation="1", **headers)

    def _get(self) -> None:
        content, cloud = self.cloud.files.get(self.file), self.cloud
        asked = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers["Range"] or "")
        if content is None:
            self._answer(404)
        elif self.file in cloud.forbidden:
            self._refuse(403, "AccessDenied")
        elif self.file in cloud.archived:
            self._refuse(*((409, "BlobArchived") if self.bucket == "az" else (403, "InvalidObjectState")))
        elif asked and cloud.has_ranges and int(asked[1]) >= len(content):
            self._refuse(416, "InvalidRange")
        elif asked and cloud.has_ranges:
            first, last = int(asked[1]), min(int(asked[2]), len(content) - 1)
            span = f"bytes {first}-{last}/{len(content)}"
            self._answer_file(206, content, content[first : last + 1], Content_Range=span)
        else:
            self._answer_file(200, content, content)

    def _list(self) -> None:
        whole, file, following, marker = _LISTS[self.bucket]
        folder, size = f"/{self.bucket}/", self.cloud.page
        files = {path.removeprefix(folder): each for path, each in self.cloud.files.copy().items()}
        after = self.query.get(marker, "")
        rest = sorted(name for name in files if name.startswith(self.query["prefix"]) and name > after)
        rows = (
            file.format(name=name, size=len(files[name]), time=_TIMES[self.bucket]) for name in rest[:size]
        )
        more = following.format(more=rest[size - 1]) if len(rest) > size else ""
        self._answer(200, whole.format(files="".join(rows), more=more).encode())

    def _put(self) -> None:
        cloud, checksum = self.cloud, self.headers["x-amz-checksum-sha256"]
        exists = self.file in cloud.files
        only_new = self.headers["x-goog-if-generation-match"] == "0" or self.headers["If-None-Match"] == "*"
        has_checksum = checksum == base64.b64encode(hashlib.sha256(self.body).digest()).decode()
        if cloud.full is not None:
            self._refuse(*cloud.full)
        elif (cloud.needs_checksum and not has_checksum) or (cloud.refuses_checksum and checksum):
            self._refuse(400, "InvalidRequest")
        elif only_new and cloud.conditions == "refused":
            self._refuse(501, "NotImplemented")
        elif only_new and exists and cloud.conditions == "kept":
            self._answer(409 if self.bucket == "az" else 412)
        elif exists and cloud.is_fixed(self.file):
            self._refuse(
                *((409, "BlobImmutableDueToPolicy") if self.bucket == "az" else (403, "AccessDenied"))
            )
        else:
            cloud.files[self.file] = self.body
            cloud.archived.discard(self.file)
            self._answer_file(201, self.body, b"")

    def _delete_in_azure(self) -> None:
        parts = []
        for number, path in enumerate(re.findall(rb"DELETE (\S+) HTTP", self.body)):
            found = self.cloud.files.pop(unquote(path.decode()), None) is not None
            status = "202 Accepted" if found else "404 The specified blob does not exist."
            head = f"--b\r\nContent-Type: application/http\r\nContent-ID: {number}\r\n"
            parts.append(f"{head}\r\nHTTP/1.1 {status}\r\n\r\n")
        body = "".join(parts) + "--b--\r\n"
        self._answer(202, body.encode(), Content_Type="multipart/mixed; boundary=b")

    def log_message(self, *args: Any) -> None:
        """Say nothing."""


class _Server(ThreadingHTTPServer):
    request_queue_size = 64  # a backup opens 16 connections at once


@contextmanager
def serve() -> Iterator[Cloud]:
    """Run a server on this machine, with three empty buckets."""
    cloud = Cloud()
    with _Server(("127.0.0.1", 0), type("Handler", (_Handler,), {"cloud": cloud})) as server:
        cloud.url = f"http://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield cloud
        finally:
            server.shutdown()
            thread.join()
