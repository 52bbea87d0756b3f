"""Keeps Django's tests out of a site's real stores, as Django keeps them out of its databases."""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
import threading
from collections.abc import Callable, Mapping
from hashlib import sha256
from multiprocessing.util import Finalize
from typing import Any

from django.conf import global_settings, settings

from raftstate._util.private_names import PrivateNames, require

_DJANGO = (
    PrivateNames("django", "django.test.utils", "_TestState", words="saved_data"),
    PrivateNames("django", "django.test.runner", words="_worker_id"),
    PrivateNames("django", "django.conf", words="_wrapped default_settings"),
)
_VARIABLE = "_RAFTSTATE_TEST_FOLDER"
"""Tells the processes that a test starts, such as those of a worker, where its stores are."""
_INHERITED_FOLDER = os.environ.get(_VARIABLE, "")
_folders: dict[int, str] = {}
"""By the number of the process under `--parallel`. A forked one also has its parent's, under 0."""
_making = threading.Lock()


def is_test_run() -> bool:
    """Return whether this process runs Django's tests, as under pytest-django, or a test has started it."""
    return bool(_INHERITED_FOLDER) or _has_test_environment()


def _has_test_environment() -> bool:
    # `mail.outbox` is public, but a site that sends its mails to memory has it outside of tests, too.
    if "django.test.utils" not in sys.modules:
        return False
    for names in _DJANGO:
        require(names)
    return hasattr(sys.modules["django.test.utils"]._TestState, "saved_data")


def site_urls() -> tuple[str | None, list[Any]]:
    """Return the URL in RAFTSTATE and the caches' locations, as they are without `override_settings`."""
    site: Any = settings._wrapped
    while vars(site).get("default_settings", global_settings) is not global_settings:
        site = site.default_settings
    url = getattr(site, "RAFTSTATE", {}).get("URL")
    return url, [cache.get("LOCATION") for cache in site.CACHES.values()]


def is_test_database(database: Mapping[str, Any]) -> bool:
    """Return whether Django has put a test database in place of one. It doesn't if no test needs it."""
    return bool((database["NAME"] or "").startswith(database["TEST"]["NAME"] or "test_"))


def temporary_url(location: str, close_clients: Callable[[], None]) -> str:
    """Return the URL of the store that stands for one of the site's, until the process ends."""
    folder = _own_folder(close_clients) if _has_test_environment() else _INHERITED_FOLDER
    return f"sqlite:///{folder}/{sha256(location.encode()).hexdigest()[:16]}.db"


def _own_folder(close_clients: Callable[[], None]) -> str:
    number = getattr(sys.modules.get("django.test.runner"), "_worker_id", 0)
    with _making:
        if number not in _folders:
            _folders[number] = os.environ[_VARIABLE] = tempfile.mkdtemp(prefix="raftstate-test-")
            # The processes of `--parallel` run no `atexit`.
            Finalize(None, _remove, (_folders[number], close_clients), exitpriority=0)
        return _folders[number]


def _remove(folder: str, close_clients: Callable[[], None]) -> None:
    close_clients()
    shutil.rmtree(folder)
