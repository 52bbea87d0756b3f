"""Plain keys: one call at a time, on every engine."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc

from bench.features import floors
from bench.features.feature import Call, Feature, Peer, Sizes, on
from bench.features.stage import Engine, Stage
from raftstate import Keyring
from raftstate.pb.etcd import rpc_pb2

VALUE_BYTES = Sizes("bytes", 200, 300)
KEYS_READ = Sizes("keys read", 4, 5)
KEYS_STORED = Sizes("keys", 60, 80)
_PAGE = 50
_SMALL_BYTES = 100


def _put(stage: Stage) -> Call:
    value = stage.value(stage.size)
    return Call(lambda: stage.store.put(stage.name, value))


def _get(stage: Stage) -> Call:
    stage.store.put(stage.name, stage.value(stage.size))
    return Call(lambda: stage.store.get(stage.name))


def _put_async(stage: Stage) -> Call:
    value = stage.value(stage.size)
    return Call(lambda: stage.run(stage.async_store.put(stage.name, value)))


def _get_async(stage: Stage) -> Call:
    _put_async(stage).run()
    return Call(lambda: stage.run(stage.async_store.get(stage.name)))


def _put_encrypted(stage: Stage) -> Call:
    master = stage.value(32)
    store = stage.connect(stage.servers.new_url(stage.engine), keys=Keyring(lambda _: master, "bench"))
    value = stage.value(stage.size)
    return Call(lambda: store.put("key", value, owner="ann"))


def _stored_keys(stage: Stage) -> list[str]:
    keys = [f"{stage.name}/{number:06}" for number in range(stage.size)]
    value = stage.value(_SMALL_BYTES)
    stage.store.put_many((key, value) for key in keys)
    return keys


def _get_many(stage: Stage) -> Call:
    keys = stage.once(_stored_keys)
    store = stage.async_store

    async def get_each() -> object:
        return await asyncio.gather(*map(store.get, keys))

    return Call(lambda: stage.run(store.get_many(keys) if hasattr(store, "get_many") else get_each()))


def _page(stage: Stage) -> Call:
    stage.once(_stored_keys)
    return Call(lambda: stage.store.range(prefix=f"{stage.name}/", limit=_PAGE, skip_count=True))


def _etcd_method(stage: Stage, name: str, response: Any) -> Any:
    channel = stage.enter_context(grpc.insecure_channel(stage.servers.etcd_address))
    path = f"/etcdserverpb.KV/{name}"
    return channel.unary_unary(path, lambda request: request.SerializeToString(), response.FromString)


def _etcd_put(stage: Stage) -> Call:
    put = _etcd_method(stage, "Put", rpc_pb2.PutResponse)
    value = stage.value(stage.size)
    return Call(lambda: put(rpc_pb2.PutRequest(key=stage.name.encode(), value=value)))


def _etcd_get(stage: Stage) -> Call:
    _etcd_put(stage).run()
    get = _etcd_method(stage, "Range", rpc_pb2.RangeResponse)
    return Call(lambda: get(rpc_pb2.RangeRequest(key=stage.name.encode())))


def _pairs_table(stage: Stage) -> Any:
    """Return a connection with a table of one pair: to the stage's PostgreSQL, or else to a SQLite file."""
    db = stage.postgres() if stage.engine == "postgres" else stage.sqlite()
    db.execute(f"CREATE TABLE {stage.name} (key integer PRIMARY KEY, value bytea)")
    db.execute(f"INSERT INTO {stage.name} VALUES (1, NULL)")
    return db


def _update(stage: Stage) -> Call:
    db = stage.once(_pairs_table)
    statement = f"UPDATE {stage.name} SET value = {'%s' if stage.engine == 'postgres' else '?'} WHERE key = 1"
    values = [stage.value(stage.size), stage.value(stage.size)[::-1]]
    # SQLite would skip a write that changes nothing.
    return Call(lambda: db.execute(statement, values[:1]), before=values.reverse)


def _select(stage: Stage) -> Call:
    _update(stage).run()
    db = stage.once(_pairs_table)
    return Call(lambda: db.execute(f"SELECT value FROM {stage.name} WHERE key = 1").fetchone())


def _select_all(stage: Stage) -> Call:
    return floors.newest_rows(stage.size).prepare(stage)


_ETCD_PUT = Peer("etcd", _etcd_put)
_ETCD_GET = Peer("etcd", _etcd_get)
_UPDATE = Peer("floor: UPDATE", _update)
_SELECT = Peer("floor: SELECT", _select)
_LOCAL: tuple[Engine, ...] = "folder", "sqlite", "postgres"

FEATURES = (
    Feature("keys.put", "a put", _put, on(_ETCD_PUT, "nodes") | on(_UPDATE, *_LOCAL), VALUE_BYTES),
    Feature("keys.get", "a get", _get, on(_ETCD_GET, "nodes") | on(_SELECT, *_LOCAL), VALUE_BYTES),
    Feature(
        "keys.put_async", "a put", _put_async, {"nodes": _ETCD_PUT, "sqlite": _UPDATE}, VALUE_BYTES, "asyncio"
    ),
    Feature(
        "keys.get_async", "a get", _get_async, {"nodes": _ETCD_GET, "sqlite": _SELECT}, VALUE_BYTES, "asyncio"
    ),
    Feature(
        "keys.put_encrypted",
        "an encrypted put",
        _put_encrypted,
        on(Peer("floor: a plain put", _put), "folder", "sqlite"),
        VALUE_BYTES,
    ),
    Feature(
        "keys.get_many",
        "`get_many`",
        _get_many,
        on(Peer("floor: SQLite query", _select_all), "nodes", *_LOCAL),
        KEYS_READ,
        "asyncio",
    ),
    Feature(
        "keys.page",
        f"a page of {_PAGE} keys",
        _page,
        on(floors.newest_rows(_PAGE), "nodes", "sqlite"),
        KEYS_STORED,
    ),
)
