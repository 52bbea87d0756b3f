"""Only the owner may read a node's files, whatever the umask is. Other users get a clear error."""

from __future__ import annotations

import os
import pwd
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftstate
from raftstate._util.permissions import as_owner, command_to_make, require_access
from raftstate.config.folder import require_directory
from raftstate.errors import FailedPreconditionError, StorageError
from raftstate.server.storage.directory import mark_eio
from raftstate.server.storage.state.generation import current_generation
from raftstate.server.storage.state.snapshot import write_snapshot
from raftstate.server.storage.state.start import distrust_state
from raftstate.server.storage.state.whole_state import Work
from raftstate.supervisor import LocalCluster
from tests.server.storage.snapshot_helpers import blank_state, meta_of, prepare, snapshot_of

ordinary_user = pytest.mark.skipif(os.geteuid() == 0, reason="root has all rights on files")


@pytest.fixture
def wide_umask() -> Iterator[None]:
    before = os.umask(0)
    yield
    os.umask(before)


def modes(folder: Path) -> dict[str, int]:
    """Return the modes of a folder and everything in it, as far as other users have any rights."""
    odd = {}
    for path in (folder, *folder.rglob("*")):
        mode = stat.S_IMODE(path.stat().st_mode)
        if mode != (0o700 if path.is_dir() else 0o600):
            odd[str(path.relative_to(folder))] = mode
    return odd


def write(folder: Path) -> None:
    with raftstate.connect(f"embedded:{folder}") as store:
        store.put("secret", b"value")


@pytest.mark.usefixtures("wide_umask")
def test_a_new_node_is_private(tmp_path: Path) -> None:
    write(tmp_path / "n")
    assert (tmp_path / "n" / "data" / "log" / "data.mdb").exists()
    assert modes(tmp_path / "n") == {}


@pytest.mark.gate
@pytest.mark.usefixtures("wide_umask")
def test_files_that_are_copied_after_a_disk_failed_are_private(tmp_path: Path) -> None:
    write(tmp_path / "n")
    data = tmp_path / "n" / "data"
    mark_eio(data, "a test")
    distrust_state(data)
    write(tmp_path / "n")
    assert (data / "state-2").exists()
    assert modes(tmp_path / "n") == {}


@pytest.mark.usefixtures("wide_umask")
def test_the_folders_of_a_local_cluster_are_private(tmp_path: Path) -> None:
    LocalCluster(tmp_path / "cluster", port=0)
    assert (tmp_path / "cluster" / "n3" / "node.toml").exists()
    assert modes(tmp_path / "cluster") == {}


@pytest.mark.usefixtures("wide_umask")
def test_a_snapshot_and_the_state_made_of_it_are_private(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir(0o700)
    store = blank_state(tmp_path / "data")
    prepared = prepare(store, snapshot_of(store))
    with store.read() as tables:
        write_snapshot(tables, meta_of(store), tmp_path / "data" / "snapshot-1", Work())
    assert (tmp_path / "data" / "state-2").exists()
    assert modes(tmp_path / "data") == {}
    prepared.discard()
    store.close(clean=True)


def test_a_start_makes_a_copy_that_others_can_read_private(tmp_path: Path) -> None:
    write(tmp_path / "n")
    data = tmp_path / "n" / "data"
    for path in (data, *data.rglob("*")):
        path.chmod(0o755 if path.is_dir() else 0o644)
    write(tmp_path / "n")
    assert modes(data) == {}


def test_a_start_does_not_walk_a_private_directory(tmp_path: Path) -> None:
    write(tmp_path / "n")
    data = tmp_path / "n" / "data"
    (data / "identity").chmod(0o644)
    write(tmp_path / "n")
    assert modes(data) == {"identity": 0o644}


@ordinary_user
@pytest.mark.parametrize(
    ("mode", "write", "said"), [(0o500, True, "may not write to"), (0o300, False, "may not read")]
)
def test_the_error_about_missing_rights_names_the_folder_and_the_remedy(
    tmp_path: Path, mode: int, write: bool, said: str
) -> None:
    folder = tmp_path / "n"
    folder.mkdir(mode)
    with pytest.raises(
        FailedPreconditionError, match=f"{said} {folder} .*: allow it by `chmod -R u.rwX {folder}`"
    ):
        require_access(folder, write=write)


@ordinary_user
def test_the_error_about_a_folder_of_root_says_what_root_must_do() -> None:
    with pytest.raises(FailedPreconditionError, match=r"make .* the owner, as root: `chown -R \S+ /root`"):
        require_access(Path("/root"))


def test_the_command_to_make_a_folder_makes_it_for_this_user(tmp_path: Path) -> None:
    folder = tmp_path / "a disk" / "data"
    subprocess.run(["/bin/sh", "-c", command_to_make(folder)], check=True)
    made = folder.stat()
    assert (made.st_uid, made.st_gid, stat.S_IMODE(made.st_mode)) == (os.getuid(), os.getgid(), 0o700)
    assert as_owner(folder) == ""


@pytest.mark.root
def test_root_is_told_as_whom_to_serve_the_data_of_another_user(tmp_path: Path) -> None:
    os.chown(tmp_path, 1, 1)
    assert as_owner(tmp_path) == f"sudo -u {pwd.getpwuid(1).pw_name} "


@ordinary_user
def test_an_unreadable_state_is_not_taken_for_a_lost_one(tmp_path: Path) -> None:
    write(tmp_path / "n")
    data = tmp_path / "n" / "data"
    (data / "state-1").chmod(0)
    try:
        with pytest.raises(StorageError, match="permission was denied: the node's user needs to own"):
            current_generation(data)
    finally:
        (data / "state-1").chmod(0o700)


@ordinary_user
def test_a_folder_that_can_not_be_created_gives_a_clear_error() -> None:
    with pytest.raises(FailedPreconditionError, match=r"may not write to / .*: give another directory"):
        raftstate.connect("embedded:/raftstate-of-nobody")


@ordinary_user
def test_a_folder_within_an_unreadable_one_is_not_taken_for_an_absent_one(tmp_path: Path) -> None:
    data = tmp_path / "closed" / "data"
    data.mkdir(parents=True)
    data.parent.chmod(0)
    try:
        with pytest.raises(FailedPreconditionError, match=f"may not read {data.parent} .*: allow it by"):
            require_directory(data)
    finally:
        data.parent.chmod(0o700)
