"""A program loads only what its calls need, and the store's own threads load none of it."""

from __future__ import annotations

import ast
import importlib
import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
MODELS = {"agent", "conversation", "files", "memory", "queue", "web_session", "workflow"}
OF_NODES = {"grpc", "grpclib", "lmdb", "prometheus_client", "pydantic", "raftstate.server.node"}

_PROGRAM = """
import json, sys, threading

by_others = []

def note(event, arguments):
    if event == "import" and threading.current_thread() is not threading.main_thread():
        by_others.append(arguments[0])

sys.addaudithook(note)
import raftstate

with raftstate.connect(sys.argv[1], timeout=60, keys=False) as store:
    exec(sys.argv[2])
print(json.dumps([list(sys.modules), by_others]))
"""


def loaded_by(url: str, code: str) -> set[str]:
    """Return the modules of a new process that has run the code."""
    loaded, by_others = json.loads(
        subprocess.check_output([sys.executable, "-c", _PROGRAM, url, code], cwd=ROOT)
    )
    # A fork in the middle of another thread's import would leave the child with half a module.
    assert [name for name in by_others if name.startswith("raftstate")] == []
    return set(loaded)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("code", "models"),
    [
        ("store.put('k', b'v')", set()),
        ("store.workflow('w').checkpoint({'n': 1})", {"workflow"}),
        pytest.param(
            "store.conversation('c').append({'role': 'user', 'content': 'Hi'})",
            {"conversation"},
            marks=pytest.mark.gate,
        ),
        pytest.param(
            "queue = store.queue('q'); queue.add(1); queue.work(lambda job: 1, until_empty=True)",
            {"agent", "conversation", "queue"},  # workers fire the timeouts of agents, which have chats
            marks=pytest.mark.gate,
        ),
    ],
    ids=["put", "checkpoint", "message", "job"],
)
def test_a_write_to_a_file_loads_only_its_model(tmp_path: Path, code: str, models: set[str]) -> None:
    loaded = loaded_by(f"sqlite:///{tmp_path}/state.db", code)
    assert loaded & {*OF_NODES, "cryptography"} == set()
    assert {name for name in MODELS if f"raftstate.models.{name}" in loaded} == models


@pytest.mark.gate
def test_a_client_of_a_cluster_loads_grpc_before_its_first_call() -> None:
    assert loaded_by("raftstate://127.0.0.1:7001", "") & OF_NODES == {"grpc"}


@pytest.mark.gate
def test_help_and_a_folder_that_exists_load_no_library_for_rare_tasks(tmp_path: Path) -> None:
    url = f"embedded:{tmp_path / 'store'}"
    assert "tomlkit" in loaded_by(url, "store.put('k', b'v')")  # it has written node.toml
    code = "import io, runpy; sys.argv[1:] = ['--help']; sys.stdout = io.StringIO()"
    code += "\ntry: runpy.run_module('raftstate', run_name='__main__')"
    code += "\nexcept SystemExit: sys.stdout = sys.__stdout__"
    loaded = loaded_by(url, f"store.put('k', b'v'); {code}")
    assert "raftstate.cli.app" in loaded
    assert loaded & {"jsonschema", "psutil", "tomlkit"} == set()


def test_the_models_offer_what_type_checkers_see() -> None:
    package = importlib.import_module("raftstate.models")
    seen = {
        alias.name: getattr(importlib.import_module(f"{package.__name__}.{line.module}"), alias.name)
        for line in ast.parse(Path(package.__file__).with_suffix(".pyi").read_text()).body
        for alias in line.names
    }
    assert seen.keys() <= set(dir(package))
    assert {each: getattr(package, each) for each in seen} == seen
    only_for_annotations = {"Encryption", "Listener", "Migrations", "Store"}
    assert set(package.__all__) == seen.keys() - only_for_annotations
    assert not hasattr(package, "Missing")


def test_raftstate_exports_each_class_of_the_models() -> None:
    raftstate, models = map(importlib.import_module, ("raftstate", "raftstate.models"))
    classes = {name: getattr(models, name) for name in models.__all__ if name[0].isupper()}
    assert {name: getattr(raftstate, name, None) for name in classes} == classes
