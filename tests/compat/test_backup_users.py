"""Backups with users have format 3. This code restores stored ones, and older releases leave them alone."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from chaos.live.released import released_command
from raftstate.admin.backup.layout import PLACE_FILE, PlaceNote, seal, unseal
from raftstate.errors import FailedPreconditionError
from raftstate.protocol.types import RightStatus, UserList, UserStatus
from tests.admin.backup.sites import Closed, closed, read_job, serving  # noqa: F401
from tests.compat import held
from tests.compat.releases import FOLDER, each_with
from tests.support.commands import Run

WITHOUT_USERS = "23b75639"
"""The last release that doesn't know the format."""


@pytest.mark.gate
def test_a_stored_backup_with_users_can_be_restored(run: Run, tmp_path: Path) -> None:
    backup = held.unpack(FOLDER / "backups" / "format-3.tar.xz", tmp_path)
    check_restore(backup, ["ann-1", "bob-1", "bob-2"], run, tmp_path)


@pytest.mark.gate
@pytest.mark.parametrize("release", each_with("users.tar.xz"))
def test_a_release_s_backup_with_users_can_be_restored(release: Path, run: Run, tmp_path: Path) -> None:
    folder = held.unpack(release / "users.tar.xz", tmp_path)
    check_restore(folder / "backup", json.loads((folder / "tokens.json").read_text()), run, tmp_path)


def check_restore(backup: Path, tokens: list[str], run: Run, tmp_path: Path) -> None:
    assert run("restore", backup, tmp_path / "new", "--port", 0).code == 0
    with serving(tmp_path / "new") as (owner, address):
        assert owner.users() == UserList(
            (UserStatus("ann", ("admin",), 1), UserStatus("bob", ("jobs",), 2)),
            {"jobs": (RightStatus("rw", b"jobs/"), RightStatus("r", b"\xff\x00"))},
            False,
        )
        assert read_job(address, None) is None
        assert [read_job(address, token) for token in tokens] == [b"second"] * 3


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("release", ["316fe7e", WITHOUT_USERS])
def test_a_release_refuses_only_a_place_with_users_and_changes_nothing_there(
    closed: Closed,  # noqa: F811
    release: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    try:
        *program, _ = released_command(tmp_path / "release", release)
    except FailedPreconditionError as error:
        pytest.skip(error.message)  # a copy without the git history
    place = tmp_path / "backup"

    def released(*arguments: object) -> subprocess.CompletedProcess[str]:
        return subprocess.run([*program, *map(str, arguments)], capture_output=True, text=True, check=False)

    def files() -> dict[Path, bytes]:
        found = {path: path.read_bytes() for path in place.rglob("*") if path.is_file()}
        # A release writes this file anew, without the birth. The chains still have that.
        note = unseal(PLACE_FILE, found[place / PLACE_FILE], PlaceNote)
        return found | {place / PLACE_FILE: seal(replace(note, birth=0))}

    closed.back_up()
    closed.back_up("--full")
    assert released("restore", place, tmp_path / "open", "--port", 0).returncode == 0
    closed.back_up("--with-users", "--full")
    before = files()
    monkeypatch.setenv("RAFTSTATE_TOKEN", closed.tokens["saver"])
    for arguments in (
        ("backup", place, "--url", closed.address, "--keep", 1),
        ("backup", place, "--url", closed.address, "--full"),
        ("backup", "verify", place),
        ("restore", place, tmp_path / "new", "--port", 0),
    ):
        refused = released(*arguments)
        assert (refused.returncode, "written by a newer raftstate" in refused.stderr) == (1, True), refused
        assert files() == before
    assert not (tmp_path / "new").exists()
