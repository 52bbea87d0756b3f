"""Django's cache and LangGraph's store. The same calls go to our backend and to the framework's own."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from bench.features.feature import Call, Feature, Peer, Sizes, on
from bench.features.stage import TIMEOUT_S, Stage

VALUE_BYTES = Sizes("bytes", 200, 300)
ENTRIES = Sizes("entries", 2, 3)
ITEMS = Sizes("items", 100, 100)
_NAMESPACE = "ann", "memories"

Use = Callable[[Stage, Any], Call]
"""Prepares a call of a backend."""


def _set_up_django() -> None:
    from django.conf import settings

    if not settings.configured:
        settings.configure(RAFTSTATE={"TIMEOUT": TIMEOUT_S})


def _raft_cache(stage: Stage) -> Any:
    from raftstate.integrations import django_client
    from raftstate.integrations.django_cache import RaftCache

    _set_up_django()
    stage.callback(django_client.close)
    return RaftCache(stage.url, {"KEY_PREFIX": stage.name})


def _redis_cache(stage: Stage) -> Any:
    from django.core.cache.backends.redis import RedisCache

    _set_up_django()
    return RedisCache(stage.servers.redis_url, {"KEY_PREFIX": stage.name})


def _set(stage: Stage, cache: Any) -> Call:
    value = stage.value(stage.size)
    return Call(lambda: cache.set("key", value))


def _get(stage: Stage, cache: Any) -> Call:
    _set(stage, cache).run()
    return Call(lambda: cache.get("key"))


def _incr(_: Stage, cache: Any) -> Call:
    cache.set("count", 0)
    return Call(lambda: cache.incr("count"))


def _entries(stage: Stage) -> dict[str, str]:
    return {f"key-{number}": text for number, text in enumerate(stage.texts(stage.size))}


def _set_many(stage: Stage, cache: Any) -> Call:
    entries = _entries(stage)
    return Call(lambda: cache.set_many(entries))


def _get_many(stage: Stage, cache: Any) -> Call:
    entries = _entries(stage)
    cache.set_many(entries)
    return Call(lambda: cache.get_many(entries))


def _delete_many(stage: Stage, cache: Any) -> Call:
    keys = [*_entries(stage)]
    return Call(lambda: cache.delete_many(keys), before=_set_many(stage, cache).run)


def _clear(stage: Stage, cache: Any) -> Call:
    return Call(cache.clear, before=_set_many(stage, cache).run)


def _cache(name: str, use: Use, sizes: Sizes | None) -> Feature:
    redis = Peer("Redis", lambda stage: use(stage, stage.once(_redis_cache)))
    what = f"Django's `cache.{name}`"
    return Feature(
        f"cache.{name}", what, lambda stage: use(stage, stage.once(_raft_cache)), on(redis, "nodes"), sizes
    )


def _with_items(stage: Stage, store: Any) -> Any:
    from langgraph.store.base import PutOp

    values = ({"text": text} for text in stage.texts(stage.size))
    puts = [PutOp(_NAMESPACE, f"key-{number}", value) for number, value in enumerate(values)]
    for first in range(0, len(puts), 500):
        store.batch(puts[first : first + 500])
    return store


def _raft_store(stage: Stage) -> Any:
    from raftstate.integrations.langgraph import RaftStore

    return _with_items(stage, RaftStore(stage.store))


def _sqlite_store(stage: Stage) -> Any:
    from langgraph.store.sqlite import SqliteStore

    store = SqliteStore(stage.sqlite())
    store.setup()
    return _with_items(stage, store)


def _items(name: str, call: Callable[[Any], object]) -> Feature:
    def on_store(make: Callable[[Stage], Any]) -> Callable[[Stage], Call]:
        def prepare(stage: Stage) -> Call:
            store = stage.once(make)
            return Call(lambda: call(store))

        return prepare

    peers = on(Peer("SqliteStore", on_store(_sqlite_store)), "folder")
    return Feature(f"langgraph.{name}", f"LangGraph's `store.{name}`", on_store(_raft_store), peers, ITEMS)


FEATURES = (
    _cache("set", _set, VALUE_BYTES),
    _cache("get", _get, VALUE_BYTES),
    _cache("incr", _incr, None),
    _cache("set_many", _set_many, ENTRIES),
    _cache("get_many", _get_many, ENTRIES),
    _cache("delete_many", _delete_many, ENTRIES),
    _cache("clear", _clear, ENTRIES),
    _items("search", lambda store: store.search(_NAMESPACE, limit=10)),
    _items("list_namespaces", lambda store: store.list_namespaces()),
    _items("get", lambda store: store.get(_NAMESPACE, "key-7")),
    _items("put", lambda store: store.put(_NAMESPACE, "key-7", {"text": "new"})),
)
