"""`export --skip-damaged` leaves out whole things, and names them."""

from __future__ import annotations

import json

import pytest

from raftstate import connect
from raftstate.models.base.tuples import pack
from tests.admin.offline.folders import state_file, wipe, without_log
from tests.admin.offline.sqlite_damage import damage_rows, sql

pytestmark = [pytest.mark.in_clear]


def fill(store):
    for name in ("hit", "whole"):
        store.queue("mail").add(f"{name} text", id=name)
        store.conversation(name).append({"role": "user", "content": "first"})
        store.conversation(name).append({"role": "user", "content": f"{name} text"})
        store.workflow(name).checkpoint({"page": f"{name} text"})
        store.put(name, f"{name} text".encode())
        with store.file(name, "w") as file:
            file.write(f"{name} text")


def exported(run, url, file):
    done = run("export", file, "--url", url, "--skip-damaged", "--json")
    assert done.code == 0, done.err
    lines = map(json.loads, file.read_text().splitlines()[1:-1])
    names = {(line["type"], line.get("name", line.get("id"))) for line in lines if "of" not in line}
    damaged = json.loads(done.out)["damaged"]
    assert done.err.endswith("".join(f"Damaged, and left out: {each}\n" for each in damaged))
    return names, damaged


@pytest.mark.gate
@pytest.mark.parametrize("engine", [pytest.param("folder", marks=pytest.mark.gate), "sqlite"])
def test_damaged_things_are_named_and_the_others_are_exported(run, tmp_path, engine):
    place, file = tmp_path / "store", tmp_path / "all.jsonl"
    url = f"embedded:{place}" if engine == "folder" else f"sqlite:///{place}"
    with without_log(place) if engine == "folder" else connect(url) as store:
        fill(store)
    wipe(state_file(place) if engine == "folder" else place, b"hit text")
    stopped = run("export", file, "--url", url)
    assert (stopped.code, file.exists()) == (1, False)
    assert "--skip-damaged" in stopped.err
    assert exported(run, url, file) == (
        {(kind, "whole") for kind in ("conversation", "file", "job", "key", "workflow")},
        ["conversation hit", "file hit", "job hit of queue mail", "key 'hit'", "workflow hit"],
    )


@pytest.mark.gate
def test_a_damaged_list_costs_nothing_and_a_value_that_is_no_record_only_its_job(run, tmp_path):
    place = tmp_path / "state.db"
    with connect(f"sqlite:///{place}") as store:
        fill(store)
        store.put(pack(("queue", "mail", "record", "hit")), b"no record")
    damage_rows(place, "file", "name")
    names, damaged = exported(run, f"sqlite:///{place}", tmp_path / "all.jsonl")
    assert (len(names), damaged) == (9, ["job hit of queue mail"])


def test_a_damaged_key_is_not_skipped(run, tmp_path):
    place = tmp_path / "state.db"
    with connect(f"sqlite:///{place}") as store:
        fill(store)
    sql(place, "update keys set key = ? where key = ?", b"hot", b"hit")
    done = run("export", "-", "--url", f"sqlite:///{place}", "--skip-damaged")
    assert done.code == 1
    assert "This damage can't be skipped" in done.err
