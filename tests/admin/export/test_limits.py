"""What an import refuses, what it costs, and what an export leaves out."""

from __future__ import annotations

import asyncio
import json
import random
import tracemalloc
from pathlib import Path
from typing import Any

import pytest

from raftstate.admin.export import file as file_reader
from raftstate.admin.export import staging, transfer
from raftstate.admin.export.file import entries_of
from raftstate.admin.export.lines import Wanted
from raftstate.admin.export.sharing import SharingStore
from raftstate.cli.models.export import KINDS
from raftstate.errors import InvalidArgumentError, PermissionDeniedError
from raftstate.models.base.middleware import MiddlewareStore, send
from raftstate.models.base.tuples import pack
from raftstate.models.queue.stored.labels import LABELS_MAX
from raftstate.models.queue.stored.wait_record import WAITS_MAX
from tests.admin.export.conftest import Place
from tests.models.memory_store import MemoryStore

pytestmark = pytest.mark.gate

AT = "2026-05-01T12:00:00Z"
JOB = {"type": "job", "queue": "q", "id": "j", "status": "waiting"}
WORKFLOW = {"type": "workflow", "name": "w"}


def test_the_limits_of_the_models_hold(source: Place) -> None:
    agent, memories = {"type": "agent", "name": "a"}, {"type": "memories", "owner": "o"}
    memory = {"type": "memory", "of": "o", "text": "t"}
    transition = {"type": "transition", "of": "a", "position": 1, "at": AT, "event": "e"}
    cases: list[tuple[Any, ...]] = [
        ("256,000", agent | {"data": "x" * 256_000}),
        ("32,000", agent | {"state": "0", "states": {str(number): {} for number in range(9_000)}}),
        ("256,000", agent, transition | {"data": "x" * 256_000}),
        ("2,000", agent, transition | {"why": "x" * 2_001}),
        ("1,000", {"type": "conversation", "name": "c", "assigned": "x" * 1_001}),
        ("100,000", memories, memory | {"earlier": [{"at": AT, "text": "x" * 100_001}]}),
        ("65,536", memories, memory | {"embedding": {"text_hash": "", "base64": "A" * 96_000}}),
        ("10,000", JOB | {"waits": [{"question": "x" * 10_000}]}),
        ("8,000,000", JOB | {"trace": "x" * 8_000_000}),
        ("8,000,000", WORKFLOW, {"type": "event", "of": "w", "at": AT, "event": "x" * 8_000_000}),
    ]
    for limit, *lines in cases:
        done = source.attempt(lines, "--check")
        assert f"line {len(lines)}: " in done.err
        assert f"limit is {limit}" in done.err


@pytest.mark.parametrize(("kept_bytes", "readings"), [(1_000, 1), (10, 2)])
def test_only_a_large_file_is_parsed_twice(
    source: Place, monkeypatch: pytest.MonkeyPatch, kept_bytes: int, readings: int
) -> None:
    parsed = []
    parse = file_reader._parse
    monkeypatch.setattr(transfer, "_KEPT_BYTES", kept_bytes)
    monkeypatch.setattr(file_reader, "_parse", lambda text, types: parsed.append(text) or parse(text, types))
    source.take([{"type": "file", "name": "f"}, {"type": "content", "of": "f", "text": "all"}])
    with source.store.file("f") as file:
        assert (file.read(), len(parsed)) == ("all", 2 * readings)


@pytest.mark.slow
@pytest.mark.parametrize(("encoding", "filler"), [("utf-8", "xxx"), ("utf-16", "xxx"), ("utf-8", "[],")])
def test_a_huge_line_is_not_read_to_its_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoding: str, filler: str
) -> None:
    monkeypatch.setattr("raftstate.admin.export.file.VALUE_BYTES_MAX", 1 << 18)
    (file := tmp_path / "huge").write_text('\n{"type": "key", "value": [' + filler * (8 << 20), encoding)
    tracemalloc.start()
    try:
        with pytest.raises(InvalidArgumentError, match="line 2: this line is too large"):
            next(entries_of(file, KINDS, MemoryStore(), renews=False))
        assert tracemalloc.get_traced_memory()[1] < 16 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_a_state_may_be_larger_than_a_value(source: Place) -> None:
    source.store.workflow("w").checkpoint("," * (11 << 20))
    source.take(source.export(), "--replace")
    assert len(source.store.workflow("w").restore().state) == 11 << 20


@pytest.mark.slow
def test_the_value_that_grows_most_as_json_is_read(source: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftstate.admin.export.file.VALUE_BYTES_MAX", 5_000)
    monkeypatch.setattr("raftstate.admin.export.file._PIECE_LENGTH", 1_000)
    source.store.queue("q").add([{b"": {b"": False}}] * 700)  # seven bytes each
    source.take(source.export(), "--replace")


def test_a_repeated_key_is_found_among_very_many(source: Place) -> None:
    keys = "".join(f'"{number}": 0, ' for number in range(300_000))  # quadratic time would take an hour
    assert "an object has '299999' twice" in source.attempt(f'{{{keys}"299999": 1}}'.encode()).err


class Counting(MiddlewareStore):
    def __init__(self, store: Any) -> None:
        super().__init__(store, self._commit)
        self.requests = 0

    async def _commit(self, change: Any, otherwise: Any, timeout: float | None) -> Any:
        self.requests += 1
        return await send(self.inner, change, timeout, otherwise)

    async def get(self, key: bytes, /, **named: Any) -> Any:
        self.requests += 1
        return await self.inner.get(key, **named)

    async def get_many(self, keys: Any, /, **named: Any) -> Any:
        self.requests += bool(keys)
        return await self.inner.get_many(keys, **named)

    async def range(self, start: bytes, end: bytes, /, **named: Any) -> Any:
        self.requests += 1
        return await self.inner.range(start, end, **named)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["key", "job", "labelled job", "memory", "event"])
def test_many_lines_share_a_request(source: Place, tmp_path: Path, kind: str) -> None:
    names = [f"{number:03}" for number in range(300)]
    lines = {
        "key": [{"type": "key", "name": name, "value": ""} for name in names],
        "job": [JOB | {"id": name} for name in names],
        "labelled job": [
            line
            for name in names
            for line in (
                JOB | {"id": name},
                {"type": "job row", "of": name, "key": ["with labels"], "value": {"n": name}},
            )
        ],
        "memory": [
            {"type": "memories", "owner": "ann"},
            *({"type": "memory", "of": "ann", "id": name, "text": name} for name in names),
        ],
        "event": [
            WORKFLOW,
            *({"type": "event", "of": "w", "at": AT, "event": "e", "id": id} for id in names),
        ],
    }[kind]
    (file := tmp_path / "many").write_text("\n".join(map(json.dumps, lines)))
    store = Counting(source.store._async)
    source.store._run(
        transfer.Import(store, file, KINDS, replaces=False, renews=False).write(lambda *_: None)
    )
    assert store.requests < 75

    async def export() -> None:
        async for _ in transfer.export(store, KINDS, Wanted()):
            pass

    store.requests = 0
    source.store._run(export())
    assert store.requests < 75
    assert [
        {name: back[name] for name in line} for line, back in zip(lines, source.export(), strict=True)
    ] == lines


@pytest.mark.slow
def test_a_key_that_exists_stays_among_new_ones(source: Place) -> None:
    source.store.put("c", b"old")
    lines = [{"type": "key", "name": name, "value": "new"} for name in "abcdefgh"]
    assert source.take(lines) == {"key": {"imported": 7, "present": 1}}
    assert [each["name"] for each in source.export() if each["value"] == "old"] == ["c"]


@pytest.mark.slow
def test_the_parts_of_a_workflow_keep_any_order(source: Place) -> None:
    lines: list[Any] = [WORKFLOW]
    for number, kind in enumerate(random.Random(1).choices(["step", "event", "checkpoint"], k=90)):
        id = f"{100 - number}-ab"
        fields = {
            "step": {"name": id},
            "event": {"id": id, "event": "e"},
            "checkpoint": {"id": id, "state": 1},
        }
        lines.append({"type": kind, "of": "w", "at": AT, **fields[kind]})
    source.take(lines)
    assert source.export() == lines


class WithFewRights(Counting):
    async def range(self, start: bytes, end: bytes, /, **named: Any) -> Any:
        if end[0] - start[0] > 3:
            raise PermissionDeniedError("not so wide")
        return await super().range(start, end, **named)


@pytest.mark.parametrize("wrapper", [Counting, WithFewRights])
def test_shared_reads_find_what_single_ones_find(source: Place, wrapper: type[Counting]) -> None:
    async def compare() -> None:
        found = []
        for store in (source.store._async, SharingStore(wrapper(source.store._async))):
            rows = await asyncio.gather(*(store.get(bytes([at])) for at in range(40, 80)))
            pages = await asyncio.gather(*(store.range(bytes([at]), bytes([at + 3])) for at in range(40, 80)))
            found.append((rows, [(page.kvs, page.count, page.revision) for page in pages]))
        assert found[0] == found[1]

    for at in (90, 79, 60, 40, 61, 41):
        source.store.put(bytes([at]), b"x")
        source.store._run(compare())


@pytest.mark.slow
def test_an_export_names_what_it_leaves_out(source: Place, tmp_path: Path) -> None:
    def left_out(*arguments: str) -> list[str]:
        done = source.run("export", tmp_path / "all", "--overwrite", "--json", *arguments)
        named: list[str] = json.loads(done.out)["left_out"]
        assert done.code == 0
        assert all(each in done.err for each in named)
        return named

    source.take([{"type": "store item", "namespace": ["ann"], "name": "k", "value": {}}])
    assert left_out() == []
    assert left_out("--owner", "ann") == ["LangGraph's store (no owners without encryption)"]
    for kind in ("django cache", "from the future"):
        source.store.put(pack((kind, "k")), b"")
    with source.store.lock("k"):
        assert left_out() == ["Django's cache", r"unknown keys that begin with \x07"]
    assert left_out("--model", "items") == []


def test_a_job_in_many_lists_is_imported_in_commits_that_etcd_takes(
    source: Place, target: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    labels = {f"label {number}": "x" for number in range(LABELS_MAX)}
    source.store.queue("q").add(id="a long id " * 9, owner="ann", labels=labels, delay=3_600)
    job, labelled = source.export()
    steps = [labelled | {"key": ["step", f"{number:02}"]} for number in range(80)]
    sizes = []

    def measure(store: Any, change: Any) -> Any:
        sizes.append(len(change.operations))
        return staging.apply(store, change)

    monkeypatch.setattr("raftstate.admin.export.jobs.apply", measure)
    for topic in "old", "new":
        names = [f"{topic} {number}" for number in range(WAITS_MAX)]
        waits = [{"kind": "message", "name": name, "topic": name, "since_ms": 1} for name in names]
        target.take([job | {"waits": waits}, labelled, *steps], "--replace")
    assert max(sizes) <= 126, sizes
    assert len(target.export()) == 2 + len(steps)
