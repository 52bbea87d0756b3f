"""Tests how `make docker` reads and runs the manual's commands. `echo` stands in for docker compose."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster import day_two
from cluster.day_two import Shell, commands_of
from cluster.docker import choose_ports
from cluster.image import ROOT
from raftstate.errors import FailedPreconditionError

SECTIONS = [day_two.START, day_two.BACK_UP, day_two.REPLACE, day_two.RESTORE]


@pytest.fixture
def shell(tmp_path: Path) -> Shell:
    return Shell("own", tmp_path, choose_ports(9001), ["echo", "compose"])


def test_the_page_exports_compose_files_that_exist(shell: Shell) -> None:
    files: set[str] = set()
    for heading in SECTIONS:
        for command in commands_of(heading):
            if command.startswith("export "):
                shell.run(command)
                files.update(shell.variables["COMPOSE_FILE"].split(":"))
    assert files == {f"docker/compose{kind}.yml" for kind in ("", ".host", ".backup", ".restore")}
    assert all((ROOT / file).is_file() for file in files)
    assert shell.projects == ["own", "own-raftstate", "own-restored"]


def test_a_missing_section_is_an_error() -> None:
    with pytest.raises(FailedPreconditionError, match='has no commands under "Back down"'):
        commands_of("Back down")


def test_commands_get_neither_the_project_nor_the_folder_of_the_user(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", "production")
    monkeypatch.setenv("BACKUP", "/srv/backup")
    command = "docker compose $COMPOSE_PROJECT_NAME $BACKUP $N2_STREAM_PORT"
    assert shell.run(command) == f"compose own {tmp_path} 9302\n"
    shell.run("export COMPOSE_PROJECT_NAME=raftstate BACKUP=/mnt/backup")
    assert shell.run(command) == f"compose own-raftstate {tmp_path} 9302\n"


@pytest.mark.parametrize("words", ["raftstate_n3", "/mnt/backup", "-p restored down"])
def test_a_command_that_names_a_project_or_a_folder_is_refused(shell: Shell, words: str) -> None:
    with pytest.raises(FailedPreconditionError, match="names a project or a folder"):
        shell.run(f"docker compose {words}")
