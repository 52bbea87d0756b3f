"""Gives the manual's programs the environment that their pages set up."""

from __future__ import annotations

import pytest

from raftstate.encryption.keyring import KEYS_FILE_VARIABLE, new_master_key


@pytest.fixture(autouse=True)
def master_key(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a file with a master key, if the test's program says that it reads one."""
    if "program" in request.fixturenames and KEYS_FILE_VARIABLE in request.getfixturevalue("program").text:
        file = request.getfixturevalue("tmp_path") / "master.keys"
        file.touch(0o600)
        file.write_text(new_master_key("manual"))
        monkeypatch.setenv(KEYS_FILE_VARIABLE, str(file))
