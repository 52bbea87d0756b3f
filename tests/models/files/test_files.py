"""Tests files. Most tests make pieces tiny, so that small files have many."""

from __future__ import annotations

import asyncio
import csv
import gc
import io
import json
import random
import shutil
import zipfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.client.api.models.files import FileCalls
from raftstate.errors import (
    ConflictError,
    DataLossError,
    FailedPreconditionError,
    IndefiniteError,
    InvalidArgumentError,
    PermissionDeniedError,
)
from raftstate.models.base import chunks, records
from raftstate.models.base.tuples import pack
from raftstate.models.files import files, objects
from raftstate.models.workflow import large_rows  # noqa: F401 - a later import would keep the size of `tiny`
from raftstate.supervisor import LocalCluster
from tests.models.memory_store import MemoryStore
from tests.support.etcd_server import EtcdServer, needs_etcd

PIECES, NOTES = pack(("file", "piece")), pack(("file", "note"))


class Memory(MemoryStore, FileCalls):
    """A store in memory that opens files."""


@pytest.fixture
def tiny(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (chunks, files, objects):
        monkeypatch.setattr(module, "CHUNK_BYTES", 64)
    monkeypatch.setattr(chunks, "_FEW_CHUNKS", 2)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    now_ms = [1_800_000_000_000]
    monkeypatch.setattr(records, "now_ms", lambda: now_ms[0])
    return now_ms


def write(store: Any, name: str, data: bytes, mode: str = "wb", **options: Any) -> None:
    with store.file(name, mode, **options) as file:
        file.write(data)


def read(store: Any, name: str) -> Any:
    with store.file(name, "rb") as file:
        return file.read()


def stored(store: raftstate.Client) -> int:
    """Return the bytes in all pieces."""
    return sum(len(row.value) for row in store.scan(prefix=PIECES))


def end_writers(store: raftstate.Client) -> None:
    """Do what the end of a dead writer's lease does."""
    [row] = (row for row in store.scan(prefix=NOTES) if row.lease)
    store.delete(row.key)


def test_pythons_libraries_take_them_for_files(store: raftstate.Client, tiny: None) -> None:
    rows = [["name", "note"], ["änn", "two\r\nlines" * 20]]
    with store.file("a.json", "w") as file:
        json.dump(rows, file, ensure_ascii=False)
    with store.file("a.csv", "w", newline="") as file:
        csv.writer(file).writerows(rows)
    with (
        store.file("a.zip", "wb") as file,
        zipfile.ZipFile(file, "w") as archive,
        store.file("a.json", "rb") as source,
        archive.open("inner", "w") as target,
    ):
        shutil.copyfileobj(source, target)
    with store.file("a.zip", "rb") as file, zipfile.ZipFile(file) as archive:
        assert json.loads(archive.read("inner")) == rows
    with store.file("a.json") as file:
        assert (json.load(file), file.name, file.mode) == (rows, "a.json", "r")
    with store.file("a.csv", newline="") as file:
        assert list(csv.reader(file)) == rows
    with pytest.raises(ValueError, match="closed"):
        file.read()
    with pytest.raises(FileNotFoundError, match="no such file: 'b'"):
        store.file("b")


@pytest.mark.parametrize("newline", [None, "", "\n"])
async def test_asyncio_reads_text_as_python_does(tiny: None, newline: Any) -> None:
    store, text = Memory(page_max=1), "".join(random.Random(1).choices("aä€\r\n", k=2_000)) + "b" * 300 + "\r"
    async with store.file("t", "a") as writer:
        for start in range(0, len(text), 15):
            await writer.writelines([text[start : start + 15]])
            await writer.flush()
    twin = io.TextIOWrapper(io.BytesIO(text.encode()), "utf-8", newline=newline)
    async with store.file("t", newline=newline) as reader:
        assert await reader.read(70) == twin.read(70)
        assert [line async for line in reader] == list(twin)


def test_nobody_sees_a_file_before_it_is_closed_or_after_an_error(
    store: raftstate.Client, tiny: None
) -> None:
    write(store, "f", b"old")
    with pytest.raises(KeyError), store.file("f", "w") as file:  # noqa: PT012 - the block is the subject
        file.write("new" * 100)
        file.flush()
        store.upkeep()
        assert (read(store, "f"), stored(store)) == (b"old", 3 + 256)
        raise KeyError
    assert (read(store, "f"), stored(store), store.range(prefix=NOTES).kvs) == (b"old", 3, ())
    with pytest.raises(KeyError), store.file("f", "a") as file:  # noqa: PT012 - the block is the subject
        file.write(", and why")
        raise KeyError
    assert read(store, "f") == b"old, and why"


def test_a_file_that_nobody_closed_is_not_stored(store: raftstate.Client) -> None:
    with pytest.warns(RuntimeWarning, match="'f' was not closed"):  # noqa: PT031 - the collector may warn
        store.file("f", "w").write("half")
        store.get("the loop's last call has no reference to the file now")
        gc.collect()
    assert list(store.files()) == []


@pytest.mark.parametrize("more", [b"", b"y" * 100])
def test_a_writer_that_was_taken_for_dead_stores_nothing(
    store: raftstate.Client, tiny: None, more: bytes
) -> None:
    file = store.file("f", "wb")
    file.write(b"x" * 300)
    end_writers(store)
    write(store, "other", b"1")
    assert stored(store) == 1
    if more:
        with pytest.raises(ConflictError, match="taken for dead"):
            file.write(more)
    with pytest.raises(FailedPreconditionError if more else ConflictError, match="file 'f'"):
        file.close()
    assert ([each.name for each in store.files()], stored(store)) == (["other"], 1)


def test_a_reader_keeps_to_the_file_that_it_has_opened(store: raftstate.Client, tiny: None) -> None:
    write(store, "f", b"1" * 500)
    write(store, "g", b"3" * 500)
    with store.file("f", "rb") as early, store.file("f", "rb") as late, store.file("g", "rb") as unchanged:
        write(store, "f", b"2" * 500)
        assert early.read() == b"1" * 500
        store.compact(store.put("k", b"").revision)
        assert unchanged.read() == b"3" * 500
        with pytest.raises(ConflictError, match="replaced or deleted while it was read"):
            late.read()


def test_a_missing_piece_is_an_error(store: raftstate.Client, tiny: None) -> None:
    write(store, "f", b"1" * 500)
    store.delete(store.range(prefix=PIECES).kvs[2].key)
    with pytest.raises(DataLossError, match="the piece at byte 128 is missing"):
        read(store, "f")


def test_only_one_of_two_makes_a_new_file(store: raftstate.Client, tiny: None) -> None:
    with pytest.raises(FileExistsError), store.file("f", "xb") as file:  # noqa: PT012 - its end raises
        file.write(b"1" * 200)
        write(store, "f", b"2", "xb")
    with pytest.raises(FileExistsError):
        store.file("f", "x")
    assert (read(store, "f"), stored(store)) == (b"2", 1)


async def test_appenders_lose_no_line_and_cut_none(tiny: None) -> None:
    store, dice = Memory(), random.Random(2)
    store.turns = lambda: dice.randint(1, 4)

    async def log(who: int) -> None:
        async with store.file("log", "a") as file:
            for number in range(60):
                await file.write(f"{who} {number}")
                await file.write("\n")
                if who:
                    await file.flush()

    await asyncio.gather(*map(log, range(4)))
    lines = (await store.file("log").read()).splitlines()
    assert sorted(lines, key=lambda line: line[0]) == [f"{who} {n}" for who in range(4) for n in range(60)]


def test_threads_can_share_an_appender(store: raftstate.Client, tiny: None) -> None:
    lines = [b"%d\n" % number for number in range(200)]
    with store.file("log", "ab") as file, ThreadPoolExecutor(4) as pool:
        list(pool.map(file.write, lines))
    assert sorted(read(store, "log").splitlines(keepends=True)) == sorted(lines)


async def test_small_appends_are_joined() -> None:
    store = Memory()
    async with store.file("log", "ab") as file:
        for number in range(330):
            await file.write(b"%d\n" % number)
            await file.flush()
    assert (sum(key.startswith(PIECES) for key in store.rows), store.gets) == (10, 1)
    assert await store.file("log", "rb").read() == b"".join(b"%d\n" % number for number in range(330))


async def test_an_append_whose_answer_is_lost_is_not_repeated() -> None:
    store = Memory()
    async with store.file("log", "a") as file:
        await file.write("1")
        store.lose_answer = True
        with pytest.raises(IndefiniteError):
            await file.flush()
        await file.write("2")
    assert await store.file("log").read() == "12"


def test_a_file_whose_answer_is_lost_keeps_its_pieces(
    store: raftstate.Client, tiny: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    put = files.Files.put

    async def put_and_lose(*args: Any, **kwargs: Any) -> None:
        await put(*args, **kwargs)
        raise IndefiniteError("the answer was lost")

    monkeypatch.setattr(files.Files, "put", put_and_lose)
    with pytest.raises(IndefiniteError):
        write(store, "f", b"1" * 500)
    assert read(store, "f") == b"1" * 500


def test_expired_files_go_with_new_ones_and_by_upkeep(store: raftstate.Client, clock: list[int]) -> None:
    for number in range(7):
        write(store, f"{number}", b"1", keep=timedelta(seconds=10))
    clock[0] += 9_000
    write(store, "0", b"2", "ab")
    clock[0] += 1_000
    [left] = store.files()
    assert (left.name, left.expires_at) == ("0", left.changed_at + timedelta(seconds=10))
    write(store, "new", b"")
    assert (stored(store), store.upkeep()["files"], stored(store)) == (4, 2, 2)


def test_files_change_together_with_other_things(store: raftstate.Client, tiny: None) -> None:
    write(store, "report", b"old" * 100)

    def save(t: raftstate.Together, fails: bool) -> None:
        write(t, "report", b"new" * 100)
        write(t, "log", b"1", "ab")
        write(t, "log", b"2", "ab")
        t.put("done", b"")
        assert (read(t, "report"), read(store, "report")) == (b"new" * 100, b"old" * 100)
        if fails:
            raise KeyError

    with pytest.raises(KeyError):
        store.together(lambda t: save(t, fails=True))
    assert (store.get("done"), stored(store)) == (None, 300)
    store.together(lambda t: save(t, fails=False))
    store.upkeep()
    assert (read(store, "report"), read(store, "log"), stored(store)) == (b"new" * 100, b"12", 302)


@pytest.mark.parametrize(
    ("name", "mode", "options", "message"),
    [
        ("", "r", {}, "the file's name must be a str"),
        ("f", "r+", {}, "mode must be"),
        ("f", "wb", {"encoding": "ascii"}, "takes no encoding"),
        ("f", "w", {"encoding": "nothing"}, "unknown encoding"),
        ("f", "a", {"encoding": "utf-16"}, "byte order mark"),
        ("f", "w", {"newline": "\r\n"}, "newline must be"),
        ("f", "w", {"keep": 0}, "keep must be"),
        ("f", "r", {"keep": 1}, "only writers"),
    ],
)
def test_bad_arguments(store: raftstate.Client, name: str, mode: str, options: Any, message: str) -> None:
    with pytest.raises(InvalidArgumentError, match=message):
        store.file(name, mode, **options)


@pytest.fixture(
    params=[
        "embedded",
        pytest.param("three nodes", marks=[pytest.mark.processes, pytest.mark.slow]),
        pytest.param("etcd", marks=[pytest.mark.processes, pytest.mark.slow, needs_etcd]),
    ]
)
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    with ExitStack() as running:
        if request.param == "etcd":
            url = running.enter_context(EtcdServer(tmp_path)).url
        elif request.param == "three nodes":
            cluster = running.enter_context(LocalCluster(tmp_path / "cluster", nodes=3, port=0))
            cluster.wait_for_leader()
            url = cluster.url
        else:
            url = f"embedded:{tmp_path}"
        yield running.enter_context(raftstate.connect(url, timeout=60))


@pytest.mark.gate
def test_random_programs_agree_with_a_dict(engine: raftstate.Client, tiny: None, clock: list[int]) -> None:
    dice, names = random.Random(3), ["a", "a/\x00", "a/b", "\x00" * 70, "ä" * 200]
    twin: dict[str, tuple[bytes, int, int]] = {}
    for _ in range(150):
        name, action = dice.choice(names), dice.choice(["wb", "ab", "ab", "read", "read", "delete"])
        clock[0] += 1_000
        twin = {name: file for name, file in twin.items() if not file[1] or file[1] + file[2] > clock[0]}
        if action == "delete":
            assert engine.delete_file(name) == (twin.pop(name, None) is not None)
        elif action != "read":
            data, keep_s = dice.randbytes(dice.choice([0, 1, 5, 64, 65, 128, 300])), dice.choice([0, 0, 6])
            write(engine, name, data, action, keep=keep_s or None)
            old, old_keep_ms, _ = twin.get(name, (b"", 0, 0)) if action == "ab" else (b"", 0, 0)
            twin[name] = old + data, keep_s * 1_000 or old_keep_ms, clock[0]
        elif name in twin:
            with engine.file(name, "rb") as file:
                start = file.seek(dice.randint(0, len(twin[name][0]) + 1))
                assert file.read() == twin[name][0][start:]
        prefix = name[: dice.choice([0, 1, 3, 100])]
        sizes = [(name, len(file[0])) for name, file in sorted(twin.items()) if name.startswith(prefix)]
        assert [(each.name, each.size) for each in engine.files(prefix)] == sizes
    engine.upkeep()
    assert stored(engine) == sum(len(file[0]) for file in twin.values())
    for name in names:
        engine.delete_file(name)
    assert engine.range(prefix=pack(("file",))).kvs == ()


@pytest.mark.slow
def test_large_files_and_checkpoints_fit_into_every_store(engine: raftstate.Client) -> None:
    data = random.Random(4).randbytes(11_000_000)
    write(engine, "f", data)
    write(engine, "f", data[:3_000_000], "ab")
    assert read(engine, "f") == data + data[:3_000_000]
    for size in (3_000_000, len(data)):
        with engine.workflow(f"{size}").claim(ttl=120) as run:
            run.step("load", bytes, data[:size])
            run.checkpoint(data[:size])
        with engine.workflow(f"{size}").claim(ttl=120) as run:
            restored = run.restore()
            assert restored is not None
            assert restored.state == run.step("load", bytes) == data[:size]


@pytest.mark.gate
@pytest.mark.processes
@pytest.mark.in_clear
def test_the_documented_roles_are_enough(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "cluster", nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        token = (cluster.nodes[0].data / "data" / "owner-token").read_text().strip()
        with raftstate.connect(cluster.url, token=token, timeout=60) as owner:
            owner.set_role("files", [r"rw \x07file\x00"])
            owner.set_role("worker", [r"rw \x07workflow\x00\x07ingest\x00"])
            tokens = {role: owner.add_user(role, [role]) for role in ("files", "worker")}
            owner.add_user("root", ["admin"])
        with raftstate.connect(cluster.url, token=tokens["files"], timeout=60) as store:
            write(store, "f", b"1" * 1_500_000, keep=600)
            write(store, "f", b"2", "ab")
            assert (len(read(store, "f")), len([*store.files()])) == (1_500_001, 1)
            assert (store.delete_file("f"), stored(store)) == (True, 0)
        with raftstate.connect(cluster.url, token=tokens["worker"], timeout=60) as store:
            with pytest.raises(PermissionDeniedError, match=r"x07file"):
                write(store, "f", b"1")
            with store.workflow("ingest").claim(ttl=120) as run:
                assert run.checkpoint(random.randbytes(8_500_000)).stored_bytes > 8_500_000
                run.checkpoint("small")
                assert run.prune(keep=1) == 1
            assert store.range(prefix=pack(("workflow", "ingest", "piece"))).kvs == ()
