"""Backups in buckets of S3, Google Cloud Storage and Azure, and of other services with the same protocols.

The library `obstore` sends the requests. It reads its settings from the environment, as the clouds' own tools
do. If it finds no credentials there, it asks the metadata service of the machine's cloud for some. That must
not happen unless the user wants it. So this module first checks that the environment has credentials.

Buckets differ. A backup needs only put, get, list and delete, and learns from a bucket's answers whether it
wants checksums, and whether it has conditional writes.
"""

from __future__ import annotations

import html
import random
import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar
from urllib.parse import urlsplit

from raftstate.admin.backup.locations import (
    ArchivedError,
    BucketFullError,
    RefusedError,
    location_name,
    pause_before_retry,
)
from raftstate.errors import ConfigError, DataLossError, StorageError

if TYPE_CHECKING:
    from obstore.store import ObjectStore

T = TypeVar("T")


class _Kind(NamedTuple):
    """One of the three protocols.

    Attributes:
        store: the name of the class in obstore.
        credentials: sets of environment variables; one complete set is enough.
        open: the environment variable that says that a bucket needs no credentials.
        advice: tells the user which variables to set.
    """

    store: str
    credentials: tuple[tuple[str, ...], ...]
    open: str
    advice: str


_KINDS = {
    "s3": _Kind(
        "S3Store",
        (
            ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
        ),
        "AWS_SKIP_SIGNATURE",
        "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and AWS_SESSION_TOKEN if the keys came with one"
        " (`aws configure export-credentials --format env` prints those of a profile)",
    ),
    "gs": _Kind(
        "GCSStore",
        (
            ("GOOGLE_APPLICATION_CREDENTIALS",),
            ("GOOGLE_SERVICE_ACCOUNT",),
            ("GOOGLE_SERVICE_ACCOUNT_PATH",),
            ("GOOGLE_SERVICE_ACCOUNT_KEY",),
            ("GOOGLE_BEARER_TOKEN",),
        ),
        "GOOGLE_SKIP_SIGNATURE",
        "set GOOGLE_APPLICATION_CREDENTIALS to the file with a service account's key",
    ),
    "az": _Kind(
        "AzureStore",
        (
            ("AZURE_STORAGE_ACCOUNT_KEY",),
            ("AZURE_STORAGE_ACCESS_KEY",),
            ("AZURE_STORAGE_SAS_KEY",),
            ("AZURE_STORAGE_SAS_TOKEN",),
            ("AZURE_STORAGE_TOKEN",),
            ("AZURE_CLIENT_ID", "AZURE_CLIENT_SECRET", "AZURE_TENANT_ID"),
            ("AZURE_CLIENT_ID", "AZURE_FEDERATED_TOKEN_FILE", "AZURE_TENANT_ID"),
        ),
        "AZURE_SKIP_SIGNATURE",
        "set AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
    ),
}
_ENDPOINTS = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_REQUEST_S = 300
"""How long a request may take. A file of a backup can have 24 MiB, which takes 200 seconds at 1 Mbit/s."""
_RETRY_S = _REQUEST_S + 60
"""A request that was throttled or timed out is sent again until then. It must be less than the quarter of an
hour for which a signature is valid. Other failures end within seconds, at obstore's tenth retry.
"""
_PAUSE_S_FIRST = 1.0
_PAUSE_S_MAX = 15.0
_THROTTLED = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE)
_REFUSED = (HTTPStatus.FORBIDDEN, HTTPStatus.CONFLICT, HTTPStatus.PRECONDITION_FAILED)
_ARCHIVED = re.compile("<Code>(InvalidObjectState|BlobArchived|BlobBeingRehydrated)</Code>")
"""The codes of S3 and Azure. Google's archive can be read at once."""
_OVER_QUOTA = re.compile(r"<Code>\w*QuotaExceeded</Code>")
_BAD_CERTIFICATE = re.compile(r"InvalidCertificate\(\s*(\w+)")
_MAKE_ROOM = "give it more room, or a lower --keep. If it keeps old versions of files, let them expire"


def open_bucket(url: str, environment: Mapping[str, str], *, machine_identity: bool) -> Bucket:
    """Return the bucket that a URL names. This sends nothing.

    Args:
        url: KIND://BUCKET/PATH.
        environment: the process's environment variables. obstore also reads them by itself.
        machine_identity: don't require credentials in the environment, so that obstore asks the machine's
            cloud for them.

    Raises:
        ConfigError: the URL's scheme is unknown, the extra is not installed, or there are no credentials.
    """
    parts = urlsplit(url)
    kind = _KINDS.get(parts.scheme)
    if kind is None or not parts.netloc or location_name(url) != url:
        raise ConfigError(
            f"{location_name(url)} is no location for a backup; give a folder, s3://BUCKET/PATH,"
            " gs://BUCKET/PATH or az://CONTAINER/PATH"
        )
    if not machine_identity:
        _require_credentials(url, kind, environment)
    try:
        from obstore import exceptions, store
    except ImportError as error:
        raise ConfigError(
            f"{url} needs the extra `backup`: run `pip install '.[backup]'` in a clone of raftstate's"
            " repository, or `pip install 'raftstate[backup] @ git+URL'` with its URL"
        ) from error
    # `client_options` would replace all settings from the environment, such as a proxy.
    options: dict[str, Any] = {"timeout": f"{_REQUEST_S}s"}
    endpoint = next((environment[name] for name in _ENDPOINTS if environment.get(name)), "")
    if parts.scheme == "s3" and endpoint:
        options["endpoint"] = endpoint
        if endpoint.startswith("http://"):
            options["allow_http"] = "true"
    if parts.scheme == "s3":
        # SeaweedFS refuses a bulk delete to a user who has the rights to only one folder.
        options["disable_bulk_delete"] = True
    open_store = partial(
        getattr(store, kind.store),
        parts.netloc,
        prefix=parts.path.strip("/") or None,
        retry_config={"retry_timeout": timedelta(seconds=_RETRY_S)},
        **options,
    )
    with_checksums = partial(open_store, checksum_algorithm="SHA256") if parts.scheme == "s3" else None
    try:
        return Bucket(url, open_store(), with_checksums)
    except (exceptions.BaseError, ValueError) as error:
        raise ConfigError(f"{url} can't be used: {_message(error)}") from error


def _require_credentials(url: str, kind: _Kind, environment: Mapping[str, str]) -> None:
    is_open = environment.get(kind.open, "").lower() in ("1", "true", "yes", "on")
    if is_open or any(all(environment.get(name) for name in names) for names in kind.credentials):
        return
    raise ConfigError(
        f"there are no credentials for {url}: {kind.advice}. On a machine of that cloud with a role of its"
        " own, `backup` and `restore` take --machine-identity instead"
    )


class Bucket:
    """A folder in a bucket. Implements `locations.Files`.

    `with_checksums` opens the same store, but with a checksum on each upload. S3's Object Lock requires that,
    and some other services refuse it.
    """

    def __init__(
        self, name: str, store: ObjectStore, with_checksums: Callable[[], ObjectStore] | None
    ) -> None:
        import obstore  # `open_bucket` has found that it is installed

        self.name = name
        self._store = store
        self._with_checksums = with_checksums
        self._api = obstore
        self._errors = (obstore.exceptions.BaseError, OSError, ValueError, NotImplementedError)

    def read(self, path: str) -> bytes | None:
        """Return a file's content, or None if the file doesn't exist."""

        def get() -> bytes | None:
            with suppress(FileNotFoundError):
                return bytes(self._api.get(self._store, path).bytes())
            return None

        return self._send("read", path, get)

    def probe(self, path: str) -> bool:
        """Read a file's first byte. A listing or a HEAD request would succeed for an archived file, too."""

        def get_first_byte() -> bool:
            try:
                self._api.get_range(self._store, path, start=0, end=1)
            except FileNotFoundError:
                return False
            except self._errors as error:
                if _status(error) == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
                    raise DataLossError(f"{self.name}/{path} is damaged: it is empty") from error
                if "non-partial response" not in str(error):  # a service without ranges sends the whole file
                    raise
            return True

        try:
            return self._send("read", path, get_first_byte)
        except RefusedError as error:
            raise DataLossError(error.message) from error

    def write(self, path: str, content: bytes) -> None:
        """Write or replace a file with one request."""
        self._send("write", path, lambda: self._put(path, content, only_new=False))

    def create(self, path: str, content: bytes) -> bool:
        """Write a file if it doesn't exist yet; return whether it was written."""

        def put_if_new() -> bool | None:
            try:
                self._put(path, content, only_new=True)
            except self._api.exceptions.AlreadyExistsError:
                return False
            except self._errors as error:
                if _status(error) in (HTTPStatus.NOT_IMPLEMENTED, HTTPStatus.BAD_REQUEST):
                    return None  # the service has no conditional writes
                raise
            return True

        is_written = self._send("write", path, put_if_new)
        if is_written is None:
            is_written = self.read(path) is None
            if is_written:
                self.write(path, content)
        return is_written

    def _put(self, path: str, content: bytes, *, only_new: bool) -> None:
        """Upload a file. If the bucket takes it only with a checksum, send one from now on."""

        def put(store: ObjectStore) -> None:
            self._api.put(store, path, content, mode="create" if only_new else None, use_multipart=False)

        try:
            put(self._store)
        except self._errors as error:
            if _status(error) != HTTPStatus.BAD_REQUEST or _is_full(error) or self._with_checksums is None:
                raise
            store = self._with_checksums()
            put(store)
            self._store = store

    def remove(self, path: str) -> None:
        """Remove a file if it exists."""

        def delete() -> None:
            with suppress(FileNotFoundError):
                self._api.delete(self._store, path)

        self._send("remove", path, delete)

    def list(self, folder: str = "") -> list[str]:
        """Return the sorted paths of all files below a folder."""
        return sorted(self.sizes(folder))

    def sizes(self, folder: str) -> dict[str, int]:
        """Return the size in bytes of each file below a folder, by path."""

        def list_pages() -> dict[str, int]:
            pages = self._api.list(self._store, folder or None)
            return {item["path"]: item["size"] for page in pages for item in page}

        return self._send("list", folder, list_pages)

    def _send(self, action: str, path: str, request: Callable[[], T]) -> T:
        """Make a request, again and again while the bucket throttles it. Turn obstore's errors into ours.

        obstore has one limit of retries for all failures. If that was higher, a wrong address would take
        minutes to fail.
        """
        end_at = time.monotonic() + _RETRY_S
        pause_s = _PAUSE_S_FIRST
        while True:
            try:
                return request()
            except self._errors as error:
                left_s = end_at - time.monotonic()
                may_retry = _status(error) in _THROTTLED and left_s > 0
                if not may_retry or not pause_before_retry(min(left_s, random.uniform(pause_s / 2, pause_s))):
                    raise self._failure(action, path, error) from error
            pause_s = min(2 * pause_s, _PAUSE_S_MAX)

    def _failure(self, action: str, path: str, error: Exception) -> StorageError | ArchivedError:
        if action == "read" and _ARCHIVED.search(str(error)):
            return ArchivedError(
                f"{self.name}/{path} is archived, and can't be read until you bring it back with the bucket's"
                " own tools"
            )
        message = f"can't {action} {self.name}/{path}: {_message(error).rstrip('.')}"
        status = _status(error)
        if status in _THROTTLED:
            return StorageError(f"{message}. The bucket was busy for {_RETRY_S} s; try again later")
        if action == "write" and _is_full(error):
            return BucketFullError(f"{message}. The bucket is full: {_MAKE_ROOM}")
        if action == "write" and "<Code>InternalError</Code>" in str(error):
            # obstore has tried eleven times. If the cause is another, at worst an unfinished copy is dropped.
            return BucketFullError(
                f"{message}. SeaweedFS says that if the bucket is full; if so, {_MAKE_ROOM}"
            )
        if status not in _REFUSED:
            return StorageError(message)
        if action in ("write", "remove"):
            message += ". The bucket must let a backup write, replace and delete its files"
        return RefusedError(message)


def _is_full(error: BaseException) -> bool:
    return _status(error) == HTTPStatus.INSUFFICIENT_STORAGE or _OVER_QUOTA.search(str(error)) is not None


def _status(error: BaseException) -> int:
    """Return the HTTP status of a failed request; 0: there was no answer. obstore has it only in its text."""
    if isinstance(error, NotImplementedError):  # obstore's own settings forbid the request
        return HTTPStatus.NOT_IMPLEMENTED
    found = re.search(r"status code: (\d{3})", str(error))
    return int(found[1]) if found else 0


def _message(error: BaseException) -> str:
    """Return the service's own message, or else an error's first line and its cause."""
    text = str(error).strip() or type(error).__name__
    message = re.search("<Message>(.+?)</Message>", text)
    if message is not None:
        return html.unescape(message[1])
    first_line = text.splitlines()[0]
    # The first line says only "error sending request" for all of these.
    certificate = _BAD_CERTIFICATE.search(text)
    if certificate is not None:
        return (
            f"{first_line}: the server's certificate was refused ({certificate[1]}). It must be valid now,"
            " and for this host. If a private authority has signed it, set SSL_CERT_FILE to that authority's"
            " certificate; AWS_CA_BUNDLE has no effect"
        )
    if "InvalidContentType" in text:
        return f"{first_line}: the server doesn't speak TLS. Check its port, or whether its URL needs http://"
    system_error = re.search(r'Os \{[^}]*message: "(.+?)"', text)
    return first_line if system_error is None else f"{first_line}: {system_error[1]}"
