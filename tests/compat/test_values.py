"""What programs of earlier releases have pickled, in a cache or a queue, can be loaded."""

from __future__ import annotations

import json
import subprocess
import sys
from base64 import b64decode
from pathlib import Path

import pytest

from tests.compat import values
from tests.compat.lost import check_kept
from tests.compat.releases import FOLDER, NEWEST, OLDEST, with_file

RELEASES = with_file("values.json")
LOAD = "import pickle, sys; pickle.loads(sys.stdin.buffer.read())"


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_pickled_values_of_an_earlier_release_can_be_loaded(release: Path) -> None:
    before = json.loads((release / "values.json").read_text())
    now = {}
    for name, value in before.items():
        loaded = values.pickle.loads(b64decode(value["pickle"]))
        now[name] = {**value, "fields": values.fields(loaded)}
        assert type(loaded).__name__ == name
    check_kept(release.name, before, now)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("release", "name"),
    [
        (OLDEST, "KeyValue"),
        (OLDEST, "Checkpoint"),
        *(
            pytest.param(release, name, marks=pytest.mark.slow)
            for release in ("05b4839f", "99c2b6cc", NEWEST)
            for name in ("KeyValue", "Checkpoint", "Transition")
        ),
    ],
)
def test_a_program_that_has_not_imported_raftstate_can_load_them(release: str, name: str) -> None:
    value = json.loads((FOLDER / release / "values.json").read_text())[name]
    subprocess.run([sys.executable, "-c", LOAD], input=b64decode(value["pickle"]), check=True)
