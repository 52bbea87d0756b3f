"""Backups in buckets of S3, Google Cloud Storage and Azure, and of other services with the same protocols.

The library `obstore` sends the requests. It reads its settings from the environment, as the clouds' own tools
do. If it finds no credentials there, it asks the metadata service of the machine's cloud for some. That must
not happen unless the user wants it. So this module first checks that the environment has credentials.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlsplit

from raftstate.errors import ConfigError, StorageError

if TYPE_CHECKING:
    from obstore.store import ObjectStore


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
"""Failed requests are sent again until then, so also once after a time-out. It must be less than the quarter
of an hour for which a signature is valid.
"""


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
    if kind is None or not parts.netloc or parts.query or parts.fragment or "@" in parts.netloc:
        raise ConfigError(
            f"{_without_secrets(url)} is no place for a backup; give a folder, s3://BUCKET/PATH,"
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
    try:
        bucket_store = getattr(store, kind.store)(
            parts.netloc,
            prefix=parts.path.strip("/") or None,
            retry_config={"retry_timeout": timedelta(seconds=_RETRY_S)},
            **options,
        )
    except (exceptions.BaseError, ValueError) as error:
        raise ConfigError(f"{url} can't be used: {_message(error)}") from error
    return Bucket(url, bucket_store)


def _require_credentials(url: str, kind: _Kind, environment: Mapping[str, str]) -> None:
    is_open = environment.get(kind.open, "").lower() in ("1", "true", "yes", "on")
    if is_open or any(all(environment.get(name) for name in names) for names in kind.credentials):
        return
    raise ConfigError(
        f"there are no credentials for {url}: {kind.advice}. On a machine of that cloud with a role of its"
        " own, give --machine-identity"
    )


def _without_secrets(url: str) -> str:
    """Return a URL for an error message, without its user, password and query, which may be secret."""
    scheme, _, rest = url.partition("://")
    return f"{scheme}://{rest.rpartition('@')[2].partition('?')[0]}"


class Bucket:
    """A folder in a bucket. Implements `locations.Files`."""

    def __init__(self, name: str, store: ObjectStore) -> None:
        import obstore  # `open_bucket` has found that it is installed

        self.name = name
        self._store = store
        self._api = obstore

    def read(self, path: str) -> bytes | None:
        """See `Files.read`."""
        with self._storage_errors("read", path), suppress(FileNotFoundError):
            return bytes(self._api.get(self._store, path).bytes())
        return None

    def write(self, path: str, content: bytes) -> None:
        """See `Files.write`."""
        with self._storage_errors("write", path):
            self._api.put(self._store, path, content, use_multipart=False)

    def create(self, path: str, content: bytes) -> bool:
        """See `Files.create`."""
        with self._storage_errors("write", path), suppress(self._api.exceptions.AlreadyExistsError):
            self._api.put(self._store, path, content, mode="create", use_multipart=False)
            return True
        return False

    def remove(self, path: str) -> None:
        """See `Files.remove`."""
        with self._storage_errors("remove", path), suppress(FileNotFoundError):
            self._api.delete(self._store, path)

    def list(self, folder: str = "") -> list[str]:
        """See `Files.list`."""
        return sorted(self.sizes(folder))

    def sizes(self, folder: str) -> dict[str, int]:
        """See `Files.sizes`."""
        with self._storage_errors("list", folder):
            pages = self._api.list(self._store, folder or None)
            return {item["path"]: item["size"] for page in pages for item in page}

    @contextmanager
    def _storage_errors(self, what: str, path: str) -> Iterator[None]:
        """Turn the errors of obstore into `StorageError`."""
        try:
            yield
        except (self._api.exceptions.BaseError, OSError, ValueError, NotImplementedError) as error:
            raise StorageError(f"can't {what} {self.name}/{path}: {_message(error)}") from error


def _message(error: BaseException) -> str:
    """Return the service's own message, or else the first line of an error. The other lines are internals of
    obstore.
    """
    text = str(error).strip() or type(error).__name__
    message = re.search("<Message>(.+?)</Message>", text)
    return text.splitlines()[0] if message is None else message[1]
