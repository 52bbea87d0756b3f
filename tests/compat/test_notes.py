"""The last release without notes reads values that have them, and this code reads what it has stored."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

import raftstate
from chaos.live.released import released_command
from raftstate.errors import FailedPreconditionError
from tests.compat import noted
from tests.compat.with_models import ROOT
from tests.support.commands import Run

pytestmark = [pytest.mark.gate, pytest.mark.processes]


def test_the_release_and_this_code_read_the_values_and_exports_of_each_other(
    tmp_path: Path, run: Run
) -> None:
    try:
        env, path, python, *_ = released_command(tmp_path / "released", "99c2b6cc")
    except FailedPreconditionError as error:
        pytest.skip(error.message)  # a copy without the git history
    (tmp_path / "released" / "Stemmer.py").write_text("class Stemmer: ...\n")  # its import command needs one

    def release(*arguments: object) -> str:
        command = [env, f"{path}:{ROOT}", python, "-P", "-m", *map(str, arguments)]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout

    ours, copy, theirs = (f"sqlite:///{tmp_path}/{name}.db" for name in ("ours", "copy", "theirs"))
    raftstate.connect(copy).close()
    noted.begin(ours)
    assert run("export", tmp_path / "jobs", "--model", "jobs", "--url", ours).code == 0
    assert '"notes"' in (tmp_path / "jobs").read_text()
    release("raftstate.cli", "import", tmp_path / "jobs", "--url", copy)
    printed = release("tests.compat.noted", ours, copy, theirs)

    assert printed.startswith(str(tmp_path / "released"))
    noted.check_results(ours)
    noted.finish(theirs)
    noted.check_states(theirs)
