"""Writes ConfigMaps, and compares the acknowledged changes with a list and with a watch."""

from __future__ import annotations

import json
import threading
import time
from http import HTTPStatus
from http.client import HTTPException
from itertools import zip_longest
from typing import Any, NamedTuple, Self

from tests.etcd_api.api_server import ApiServer
from tests.support.waiting import HANG_S, until

_RETRY_PAUSE_S = 0.2


class Change(NamedTuple):
    """A state of a ConfigMap. `step` counts its updates."""

    revision: int
    name: str
    step: int

    @classmethod
    def of(cls, config_map: Any) -> Self:
        metadata = config_map["metadata"]
        return cls(int(metadata["resourceVersion"]), metadata["name"], int(config_map["data"]["step"]))


class ConfigMaps:
    """A new namespace, which is watched within the `with` block. Each name must have only one writer."""

    def __init__(self, api: ApiServer, namespace: str) -> None:
        api.create("/api/v1/namespaces", namespace)
        self._api = api
        self._path = f"/api/v1/namespaces/{namespace}/configmaps"
        self.acknowledged: list[Change] = []
        self.write_errors: list[str] = []
        self.watch_errors: list[str] = []
        self._seen: list[Change] = []
        self._stopped = threading.Event()

    def __enter__(self) -> Self:
        revision = int(self._api.call("GET", self._path)["metadata"]["resourceVersion"])
        threading.Thread(target=self._watch, args=[revision], daemon=True).start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stopped.set()

    def create(self, name: str) -> Change:
        return self._write("POST", self._path, {"name": name}, 0)

    def update(self, last: Change) -> Change:
        metadata = {"name": last.name, "resourceVersion": str(last.revision)}
        return self._write("PUT", f"{self._path}/{last.name}", metadata, last.step + 1)

    def assert_all_stored(self) -> None:
        stored = map(Change.of, self._api.items(self._path, labelSelector="judge", limit=500))
        latest = {change.name: change for change in self.acknowledged}
        _assert_same("stored", sorted(stored), sorted(latest.values()))

    def assert_all_seen(self) -> None:
        last = max(self.acknowledged)
        until(lambda: last in self._seen, lambda: f"{len(self._seen)} events; {self.watch_errors[-1:]}")
        _assert_same("seen", self._seen, sorted(self.acknowledged))

    def _write(self, method: str, path: str, metadata: dict[str, str], step: int) -> Change:
        data = {"step": str(step), "padding": "x" * 500}
        body = {"metadata": {**metadata, "labels": {"judge": "1"}}, "data": data}
        status, answer, was_repeated = self._request_with_retries(method, path, body)
        if status == HTTPStatus.CONFLICT and was_repeated:  # an earlier attempt has taken effect
            status, answer, _ = self._request_with_retries("GET", f"{self._path}/{metadata['name']}")
        assert status < 300, answer
        change = Change.of(answer)
        assert change.step == step, f"wrote step {step}, but read {change}"
        self.acknowledged.append(change)
        return change

    def _request_with_retries(self, method: str, path: str, body: object = None) -> tuple[int, Any, bool]:
        """Return the first definite status, its answer, and whether other attempts came before."""
        deadline, was_repeated = time.monotonic() + HANG_S, False
        while True:
            try:
                # The timeout is shorter than most partitions, so that writers don't just wait for their end.
                response = self._api.request(method, f"{path}?timeout=3s", body)
                text = response.read().decode()
                if response.status < HTTPStatus.TOO_MANY_REQUESTS:
                    return response.status, json.loads(text), was_repeated
            except (ConnectionError, HTTPException) as error:  # it hangs up if the timeout ends an answer
                text = repr(error)
            assert time.monotonic() < deadline, text
            self.write_errors.append(text)
            was_repeated = True
            time.sleep(_RETRY_PAUSE_S)

    def _watch(self, revision: int) -> None:
        while not self._stopped.is_set():
            path = f"{self._path}?watch=1&labelSelector=judge&resourceVersion={revision}"
            try:
                for line in self._api.request("GET", path):
                    event = json.loads(line)
                    if event.get("type", "ERROR") == "ERROR":
                        self.watch_errors.append(line.decode())
                    else:
                        self._seen.append(Change.of(event["object"]))
                        revision = self._seen[-1].revision
            except (OSError, HTTPException):
                if not self._stopped.is_set():
                    raise
            time.sleep(_RETRY_PAUSE_S)


def _assert_same(verb: str, found: list[Change], acknowledged: list[Change]) -> None:
    for one, other in zip_longest(found, acknowledged):
        assert one == other, (
            f"{len(found)} of {len(acknowledged)} were {verb}; {one} is in the place of {other}"
        )
