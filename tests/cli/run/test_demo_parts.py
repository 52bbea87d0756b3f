"""Tests the demo's workflow and its final check in this process."""

from __future__ import annotations

import hashlib
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

import raftstate
from raftstate.cli.run.demo import _differences
from raftstate.cli.run.demo_worker import Report, hash_file, list_files, work

FILES = [b"a", b"caf\xe9", b"b/two", b"c/d/three"]
LEFT_OUT = (b"__pycache__", b"left")


def tree(root: Path) -> Path:
    """Create files, and also links, a FIFO and a name that is not UTF-8."""
    for name in ("b/two", "a", "b/__pycache__/x.pyc", "c/d/three", "left/out"):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(name)
    (root / os.fsdecode(b"caf\xe9")).write_text("latin-1")
    (root / "link").symlink_to("a")
    (root / "dangling").symlink_to("nowhere")
    (root / "linked-folder").symlink_to("b")
    os.mkfifo(root / "fifo")
    return root


def digest(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()


@pytest.fixture
def workflow(tmp_path: Path) -> Iterator[raftstate.Workflow]:
    with raftstate.connect(f"embedded:{tmp_path / 'store'}") as store:
        yield store.workflow("job")


def test_links_and_special_files_are_listed_and_skipped(tmp_path: Path) -> None:
    root = os.fsencode(tree(tmp_path))
    hashed = {path: hash_file(os.path.join(root, path)) for path in list_files(root, *LEFT_OUT)}
    assert {path: why for path, why in hashed.items() if isinstance(why, str)} == {
        b"dangling": "symbolic link",
        b"fifo": "special file",
        b"link": "symbolic link",
        b"linked-folder": "symbolic link",
    }
    assert [path for path, why in hashed.items() if isinstance(why, bytes)] == FILES


def test_an_unreadable_folder_is_listed(tmp_path: Path) -> None:
    assert list_files(os.fsencode(tmp_path / "absent")) == [b"."]


def test_a_file_that_was_replaced_by_something_else_is_skipped_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tree(tmp_path)
    monkeypatch.chdir(tmp_path)  # the path of a socket may have only 107 characters
    with socket.socket(socket.AF_UNIX) as server:
        server.bind("socket")
    assert [hash_file(os.fsencode(tmp_path / name)) for name in ("fifo", "link", "absent", "socket")] == [
        "special file",
        "symbolic link",
        "unreadable: No such file or directory",
        "unreadable: No such device or address",
    ]


def test_a_worker_goes_on_after_the_last_checkpoint_and_reports_each_new_one(
    tmp_path: Path, workflow: raftstate.Workflow, capfd: pytest.CaptureFixture[str]
) -> None:
    root = tree(tmp_path / "root")
    for name in ("dangling", "fifo", "link", "linked-folder"):
        (root / name).unlink()
    # The checkpoint of a worker that was killed after two files. The digests "kept" stay only if the next
    # worker does not read these files again.
    workflow.checkpoint({FILES[0]: b"kept", FILES[1]: b"kept"})
    with workflow.claim() as run:
        work(run, os.fsencode(root), *LEFT_OUT)
    restored = workflow.restore()
    assert restored is not None
    assert restored.state == {
        b"a": b"kept",
        b"caf\xe9": b"kept",
        b"b/two": digest("b/two"),
        b"c/d/three": digest("c/d/three"),
    }
    reports = [msgspec.json.decode(line, type=Report) for line in capfd.readouterr().out.splitlines()]
    assert [report.done for report in reports] == [2, 3, 4]
    assert [report.checkpoint for report in reports] == [None, *workflow.list()[1::-1]]


def test_each_difference_between_the_manifest_and_the_files_is_reported(tmp_path: Path) -> None:
    for name in ("same", "changed", "missing"):
        (tmp_path / name).write_text(name)
    manifest: dict[bytes, bytes | str] = {b"same": digest("same"), b"changed": b"1", b"\xff": b"1"}
    differing = [fault.split(" has ")[0] for fault in _differences(manifest, os.fsencode(tmp_path))]
    assert differing == ["'changed'", "'missing'", "'\\udcff'"]
