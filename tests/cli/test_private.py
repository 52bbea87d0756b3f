"""Secrets that a command prints or keeps are for their owner alone."""

from __future__ import annotations

import errno
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from raftstate.cli._shared.private import access_token, make_stdout_private
from raftstate.errors import FailedPreconditionError
from raftstate.supervisor import LocalCluster
from tests.support.waiting import until


def public_file(path: Path) -> Path:
    path.touch()
    path.chmod(0o644)
    return path


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.processes
@pytest.mark.gate
def test_a_file_that_gets_a_secret_becomes_private(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "nodes", nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        owner = "--data", str(tmp_path / "nodes"), "--timeout", "60"
        for number, words in enumerate(
            [
                ("keys", "new"),
                ("export", "-", "--url", cluster.url, "--timeout", "60"),
                ("user", "add", "ann", *owner),
                ("user", "rotate", "ann", "--json", *owner),
                ("ui", "--port", "0", "--url", cluster.url),
            ]
        ):
            file = public_file(tmp_path / str(number))
            with (
                file.open("a") as out,
                subprocess.Popen([sys.executable, "-m", "raftstate", *words], stdout=out) as command,
            ):
                try:
                    until(file.read_bytes)
                    assert mode(file) == 0o600, words
                finally:
                    command.terminate()


def test_a_public_file_of_another_user_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: int) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    file = public_file(tmp_path / "token")
    with file.open("w") as out, monkeypatch.context() as patch:
        patch.setattr(os, "fchmod", refuse)
        patch.setattr(sys, "stdout", out)
        with pytest.raises(FailedPreconditionError, match="Run `chmod 600`"):
            make_stdout_private()
        file.chmod(0o640)
        make_stdout_private()


def test_an_access_token_lasts_in_a_private_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("click.get_app_dir", lambda name: str(tmp_path / name))
    token = access_token("ui")
    assert (access_token("ui"), mode(token.file), mode(token.file.parent)) == (token, 0o600, 0o700)
    token.file.write_text("")  # as after a crash
    assert access_token("ui").text not in ("", token.text)
    token.file.chmod(0o644)
    with pytest.raises(FailedPreconditionError, match="open to other accounts"):
        access_token("ui")
    token.file.chmod(0o600)
    token.file.write_text("short\n")
    with pytest.raises(FailedPreconditionError, match="holds no token"):
        access_token("ui")
    monkeypatch.setattr("click.get_app_dir", lambda name: str(token.file / name))
    with pytest.raises(FailedPreconditionError, match="can't keep the access token"):
        access_token("ui")
