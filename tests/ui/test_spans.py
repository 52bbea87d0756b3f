"""The span of all keys ends behind the longest one. Each engine takes such an end."""

from __future__ import annotations

import pytest

import raftstate
from raftstate.ui.spans import span_of
from tests.engines.test_long_keys_and_moves import ALL, LAST_KEY, on, url  # noqa: F401

pytestmark = pytest.mark.gate


@on(ALL)
def test_reads_and_watches_of_the_span_get_every_key(url: str) -> None:  # noqa: F811
    keys = [b"a", b"\xfe"] if url.startswith("etcd") else [b"a", LAST_KEY]
    start, end = span_of(b"")
    with raftstate.connect(url, timeout=60) as store, store.watch(start, range_end=end) as watch:
        for key in keys:
            store.put(key, b"")
        assert [pair.key for pair in store.range(start, end)] == keys
        assert [next(watch).kv.key for _ in keys] == keys
