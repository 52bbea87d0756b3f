"""Long keys, long leases and raised revisions work alike on all engines."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

import raftstate
from raftstate import Delete, Put, where
from raftstate.admin.backup.into import revisions
from raftstate.client.api import kv
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from raftstate.engines.postgres import schema as schemas
from raftstate.protocol.operations import RaiseRevision
from raftstate.ui.spans import span_of
from tests.support.etcd_server import EtcdServer, needs_etcd
from tests.support.postgres_server import ON_POSTGRES, marked

DAY_S = 86_400
SQL = ["sqlite", pytest.param("postgres", marks=ON_POSTGRES)]
OURS = ["folder", *SQL]
ALL = [*OURS, pytest.param("etcd", marks=[needs_etcd, pytest.mark.processes])]

_chance = random.Random(1)
KEYS = sorted(
    [
        *(b"r" + _chance.randbytes(length - 1) for length in (480, 481, 2_047, 2_048, 2_048)),
        *(b"p" * 2_040 + b"%08d" % number for number in range(5)),
        b"p" * 2_040,
    ]
)
LAST_KEY = b"\xff" * 2_048
"""An etcd reserves such keys."""


@pytest.fixture
def url(request, tmp_path) -> Iterator[str]:
    with ExitStack() as stack:
        match getattr(request, "param", "sqlite"):
            case "folder":
                yield f"embedded:{tmp_path / 'store'}"
            case "sqlite":
                yield f"sqlite:///{tmp_path / 'store.db'}"
            case "postgres":
                yield request.getfixturevalue("postgres").new_url()
            case "etcd":
                yield stack.enter_context(EtcdServer(tmp_path, 1)).url


@pytest.fixture
def source(tmp_path) -> str:
    """A store at revision 4."""
    source = f"sqlite:///{tmp_path / 'source.db'}"
    with raftstate.connect(source, timeout=60) as store:
        for _ in range(3):
            store.put("route", b"old")
    return source


def on(engines):
    return pytest.mark.parametrize("url", engines, indirect=True)


def move(run, source, url, *options) -> str:
    """Copy everything, and return the warnings."""
    done = run("restore", source, "--into", url, "--prefix", "", "--timeout", 60, *options)
    assert done.code == 0, done.err
    return done.err


def refused_move(run, source, url) -> str:
    """Return why a move has written nothing. With the option, it must work."""
    done = run("restore", source, "--into", url, "--prefix", "", "--timeout", 60)
    with raftstate.connect(url, timeout=60) as store:
        assert (done.code, "--keep-revisions-low" in done.err, store.get("route")) == (1, True, None)
        assert (move(run, source, url, "--keep-revisions-low"), store.get("route").value) == ("", b"old")
    return done.err


def next_revision(url) -> int:
    with raftstate.connect(url, timeout=60) as store:
        return store.put("next", b"").revision


# ---- long keys


@on(ALL)
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_long_keys_survive_an_export_and_a_move_and_work_as_others(
    run, url, tmp_path, monkeypatch, is_encrypted
):
    if is_encrypted:
        monkeypatch.setenv(KEYS_VARIABLE, new_master_key("k"))
    keys = KEYS if url.startswith("etcd") else [*KEYS, LAST_KEY]
    first, second = (f"sqlite:///{tmp_path / name}" for name in ("first.db", "second.db"))
    with raftstate.connect(first, timeout=60) as store:
        store.put_many((key, key[-9:]) for key in keys)
    assert run("export", tmp_path / "all.jsonl", "--url", first).code == 0
    assert run("import", tmp_path / "all.jsonl", "--url", second).code == 0
    move(run, second, url, *["--keep-revisions-low"] * url.startswith("etcd"))
    with raftstate.connect(url, timeout=60) as store:
        found = [(pair.key, pair.value) for pair in store.scan(start="a", page_size=2)]
        assert found == [(key, key[-9:]) for key in keys]
        key, before = KEYS[1], store.get(KEYS[1])
        with store.watch(prefix=KEYS[0]) as watch:
            assert (
                store.txn().when(where(key).value == before.value).then(Put(key, b"new")).commit().succeeded
            )
            assert watch.next(60).key == key
        store.together(lambda t: t.put(key, t.get(key).value + b"er"))
        assert store.get(key).value == b"newer"
        assert store.get(key, revision=before.mod_revision).value == before.value
        assert store.delete(KEYS[0], prefix=True, in_portions=True).deleted == 6


def test_a_portion_of_a_delete_has_fewer_keys_if_they_are_long(store, monkeypatch):
    monkeypatch.setattr(kv, "_DELETED_BYTES_AT_ONCE", 4_096)
    before = max(done.revision for done in store.put_many((key, b"") for key in KEYS[:6]))
    assert store.delete("p", prefix=True, in_portions=True) == raftstate.DeleteResult(before + 3, 6)


@on(SQL)
@pytest.mark.slow
def test_long_keys_count_several_times_in_the_limits_on_keys(store):
    lease = store.lease(600).grant()
    for first in range(0, 20_000, 1_000):
        puts = (Put(b"%05d" % n + b"k" * 2_000, b"", lease=lease) for n in range(first, first + 1_000))
        store.txn().then(*puts).commit()
    note = "counts as one key for each 480 bytes"
    with pytest.raises(raftstate.ResourceExhaustedError, match=f"a lease holds.*{note}"):
        store.put("one more", b"", lease=lease)
    assert store.range(sort="mod", limit=1).count == 20_000
    store.put_many((b"9%04d" % n + b"k" * 2_000, b"") for n in range(300))
    for refused in (
        lambda: store.range(sort="mod", limit=1),
        lambda: store.txn().when(where(prefix="").version > 0).commit(),
        lambda: store.delete("", prefix=True),
        lambda: store.txn().then(Delete("9", prefix=True), Delete("0", range_end="9")).commit(),
    ):
        with pytest.raises(raftstate.ResourceExhaustedError, match=note):
            refused()
    assert len(store.range(keys_only=True, limit=2_000).kvs) < 1_600  # 3 MiB


def test_models_and_locks_keep_the_limits_that_older_programs_know(store):
    with pytest.raises(raftstate.InvalidArgumentError, match="1 to 480 bytes"):
        store.workflow("\0" * 250).checkpoint({})  # each zero takes two bytes
    with pytest.raises(raftstate.InvalidArgumentError, match="1 to 463 bytes"):
        store.lock("n" * 464)
    with pytest.raises(raftstate.InvalidArgumentError, match="a day"):
        store.lock("n", ttl=DAY_S + 1)
    with (
        pytest.raises(raftstate.InvalidArgumentError, match="a day"),
        store.queue("q").worker(print, ttl=DAY_S + 1),
    ):
        pass


# ---- long leases


@on(ALL)
@pytest.mark.parametrize("ttl_s", [30 * DAY_S, 9e9])
def test_a_lease_and_a_key_may_last_as_long_as_in_etcd(store, ttl_s):
    with store.lease(ttl_s) as lease:
        assert lease.time_to_live().remaining_s == pytest.approx(ttl_s, abs=600)
    store.put("a", b"", ttl=ttl_s)
    assert ttl_s - 600 < store.lease(id=store.get("a").lease).time_to_live().remaining_s < 1.1 * ttl_s


# ---- moves


@on(OURS)
def test_a_move_keeps_revisions_rising_and_old_watches_are_told(run, source, url, store):
    store.get("route")
    with store.watch("route") as open_watch:
        assert move(run, source, url) == ""
        with pytest.raises(raftstate.OutOfRangeError):
            open_watch.next(60)
    with pytest.raises(raftstate.OutOfRangeError), store.watch("route", start_revision=5) as resumed:
        resumed.next(60)
    assert store.get("route").mod_revision == 4 + revisions.MARGIN + 1
    assert store.get("route", revision=4 + revisions.MARGIN) is None
    next_revision(source)
    assert move(run, source, url) == ""  # it resumes
    assert store.get("next").mod_revision == 4 + revisions.MARGIN + 2
    assert run("doctor", "--url", url).code == 0


def test_an_earlier_revision_is_copied_above_the_newest_one(run, source, tmp_path):
    assert run("backup", tmp_path / "backup", "--url", source).code == 0
    earlier = next_revision(source)
    newest = max(next_revision(source) for _ in range(5))
    assert run("backup", tmp_path / "backup", "--url", source).code == 0
    for number, origin in enumerate((source, tmp_path / "backup")):
        url = f"sqlite:///{tmp_path}/{number}.db"
        move(run, origin, url, "--revision", earlier)
        assert next_revision(url) > newest + revisions.MARGIN


@pytest.mark.parametrize("options", [("--prefix", "", "--keep-revisions-low"), ("--prefix", "r")])
def test_the_option_or_a_prefix_leaves_revisions_low(run, source, url, options):
    done = run("restore", source, "--into", url, *options)
    assert (done.code, done.err, next_revision(url)) == (0, "", 3)


def test_a_store_in_use_gets_the_copy_only_with_consent(run, source, url):
    next_revision(url)
    assert "it has had keys already" in refused_move(run, source, url)


@on(ALL[-1:])
def test_an_etcd_gets_the_copy_only_with_consent(run, source, url):
    refused_move(run, source, url)


@marked(ON_POSTGRES)
def test_an_old_schema_gets_the_copy_only_with_consent(run, source, postgres):
    url = postgres.new_url()
    schema = url.rpartition("=")[2]
    postgres.sql(schemas.script(schema))
    postgres.sql(
        f"create or replace function {schema}.store_version() returns int language sql as 'select 4'"
    )
    url = url.replace("//app:", f"//{postgres.new_role(schema)}:")
    assert "the schema is too old" in refused_move(run, source, url)
    assert next_revision(url) == 3


@on(SQL)
async def test_a_database_takes_revisions_up_to_its_limit_and_goes_on_above_it(store):
    with pytest.raises(raftstate.FailedPreconditionError, match="at most"):
        await revisions.raise_revision(store, 1 << 38)
    await revisions.raise_revision(store, (1 << 38) - 1)
    with pytest.raises(raftstate.FailedPreconditionError, match="has had keys"):
        await store._execute(RaiseRevision(5), None)
    first, second = [(await store.put("a", value)).revision for value in (b"1", b"2")]
    assert (first, (await store.get("a", revision=first)).value) == ((1 << 38) + 1, b"1")
    async with asyncio.timeout(60), store.watch("a", start_revision=second) as watch:
        assert (await anext(watch)).value == b"2"
    with pytest.raises(raftstate.OutOfRangeError, match="future"):
        await store.get("a", revision=1 << 60)


@pytest.mark.gate
@on(ALL)
def test_the_ui_s_span_of_all_keys_can_be_read_and_watched(url):
    """It ends behind the longest key."""
    keys = [b"a", b"\xfe"] if url.startswith("etcd") else [b"a", LAST_KEY]
    start, end = span_of(b"")
    with raftstate.connect(url, timeout=60) as store, store.watch(start, range_end=end) as watch:
        for key in keys:
            store.put(key, b"")
        assert [pair.key for pair in store.range(start, end)] == keys
        assert [next(watch).kv.key for _ in keys] == keys
