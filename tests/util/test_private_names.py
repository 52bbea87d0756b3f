"""A feature refuses to work if another package lacks a private name that it needs."""

from __future__ import annotations

import errno
import importlib
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib import metadata
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pydantic
import pytest
from grpc._cython import cygrpc
from packaging.utils import canonicalize_name

import raftstate
from raftstate._util import private_names
from raftstate._util.private_names import NEWEST_TRIED, PrivateNames, require
from raftstate.errors import ConfigError
from raftstate.server.rpc.port.core import CoreServer

ROOT = Path(__file__).parents[2]
URL = "raftstate://127.0.0.1:1"  # no test makes a call


@pytest.fixture(autouse=True)
def unchecked() -> Iterator[None]:
    private_names._check.cache_clear()
    yield
    private_names._check.cache_clear()


class Without:
    """Stands for an object, but lacks the attribute at the end of a path. Classes in C can't be changed."""

    def __init__(self, real: Any, path: list[str]) -> None:
        self._real, self._path = real, path

    def __getattr__(self, name: str) -> Any:
        if [name] == self._path:
            raise AttributeError(name)
        value = getattr(self._real, name)
        return Without(value, self._path[1:]) if name == self._path[0] else value


def remove_attribute(patch: pytest.MonkeyPatch, module: str, path: str) -> str:
    real = importlib.import_module
    changed = Without(real(module), path.split("."))
    patch.setattr(private_names, "import_module", lambda name: changed if name == module else real(name))
    return f"{module}.{path}"


def remove_word(patch: pytest.MonkeyPatch, module: str, word: str) -> str:
    real = SourceFileLoader.get_code
    source = Path(find_spec(module).origin).read_text()
    code = compile(re.sub(rf"(?<!\w){word}(?!\w)", "renamed", source), module, "exec")
    patch.setattr(
        SourceFileLoader, "get_code", lambda self, name: code if name == module else real(self, name)
    )
    return f"{word!r} in {module}"


def declared_in(module: Any) -> set[PrivateNames]:
    values = [
        each for value in vars(module).values() for each in (value if type(value) is tuple else [value])
    ]
    return {each for each in values if type(each) is PrivateNames}


def message(package: str, name: str, installed: str = "") -> str:
    tried = NEWEST_TRIED[package]
    return (
        f"raftstate needs {name}, which {package} {installed or metadata.version(package)} lacks. The newest"
        f" version that we have tried is {tried}. Upgrade raftstate, or run: pip install '{package}=={tried}'"
    )


def save_model(_: Any) -> None:
    with raftstate.connect("sqlite:///state.db") as store:
        store.workflow("w").checkpoint(pydantic.create_model("Order", number=(int, 1))())


def open_saver(_: Any) -> None:
    importlib.import_module("raftstate.integrations.langgraph").AsyncRaftSaver(URL)


def ask_about_tests(module: Any) -> None:
    importlib.import_module("django.test.utils")
    module.is_test_run()


FEATURES = {
    "server.rpc.port.core": ("grpc", lambda module: module.CoreServer((), print)),
    "client.connection.forked_channels": (
        "grpclib",
        lambda module: module.ForkedChannel("a:1", None, (1, 1)),
    ),
    "models.codec.pydantic_models": ("pydantic", save_model),
    "integrations.langgraph.deltas": ("langgraph.graph", open_saver),
    "integrations.langgraph.saver": ("langgraph.graph", open_saver),
    "integrations.langgraph.transcripts": ("langgraph.graph", open_saver),
    "integrations.openai_agents.models": ("agents", lambda module: module.response_of(None)),
    "integrations.openai_agents.session": (
        "agents",
        lambda module: module.RaftSession("s", raftstate.connect(URL)),
    ),
    "integrations.openai_agents.steps": ("agents", lambda module: module.Steps(None, None, True, {})),
    "integrations.openai_agents.streams": ("agents", lambda module: module.server_for(None)),
    "integrations.openai_agents.tools": (
        "agents",
        lambda module: module.copy_of(SimpleNamespace(output_json_schema={}), None),
    ),
    "integrations.pydantic_ai.compactions": (
        "pydantic_ai",
        lambda module: module.compactions_for(None, None, []),
    ),
    "integrations.pydantic_ai.operations": (
        "pydantic_ai",
        lambda module: module.install(None, None).send(None),
    ),
    "integrations.pydantic_ai.outcomes": (
        "pydantic_ai",
        lambda module: (module._new_queue(), module._outcome_of("tool", None).send(None)),
    ),
    "integrations.pydantic_ai.states": ("pydantic_ai", lambda module: module.give_copies(None)),
    "integrations.fastmcp": (
        "key_value.aio",
        lambda module: module.RaftKeyValue(raftstate.connect_async(URL)),
    ),
    "integrations.django_sessions": ("django", lambda module: module.SessionStore()),
    "integrations.django_test_store": ("django", ask_about_tests),
    "integrations.django_queue": ("django_tasks", lambda module: module.RaftBackend("default", {})),
}
"""Each module that declares private names, the package that it needs, and the first use of its feature."""


@pytest.mark.parametrize("feature", FEATURES)
async def test_the_first_use_of_a_feature_names_each_missing_name(feature, tmp_path, monkeypatch):
    needed, use = FEATURES[feature]
    pytest.importorskip(needed)
    monkeypatch.chdir(tmp_path)
    module = importlib.import_module(f"raftstate.{feature}")
    declared = declared_in(module)
    assert declared
    for names in filter(require, declared):  # a lower version of the package may lack some
        removals = [(remove_attribute, each) for each in names.attributes.split()]
        for remove, name in removals + [(remove_word, each) for each in names.words.split()]:
            private_names._check.cache_clear()
            with monkeypatch.context() as patch:
                missing = remove(patch, names.module, name)
                with pytest.raises(ConfigError) as raised:
                    use(module)
            assert str(raised.value) == message(names.package, missing)


def test_restoring_a_model_names_a_missing_name(tmp_path, monkeypatch):
    with raftstate.connect(f"sqlite:///{tmp_path}/state.db") as store:
        store.workflow("w").checkpoint({"number": 1})
        remove_word(monkeypatch, "pydantic.main", "__pydantic_extra__")
        with pytest.raises(ConfigError, match="needs '__pydantic_extra__' in pydantic"):
            store.workflow("w").restore(type=pydantic.create_model("Order", number=(int, 1)))


def test_each_module_that_declares_names_is_tested():
    files = [path for path in (ROOT / "raftstate").rglob("*.py") if "PrivateNames(" in path.read_text()]
    modules = {".".join(path.relative_to(ROOT / "raftstate").with_suffix("").parts) for path in files}
    assert {each.removesuffix(".__init__") for each in modules} == {*FEATURES, "_util.private_names"}


def test_the_newest_tried_versions_are_the_pinned_ones():
    lines = re.findall(r"^([\w.-]+)==([^\s;]+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    pins = {canonicalize_name(name): version for name, version in lines}
    assert {package: pins[package] for package in NEWEST_TRIED} == NEWEST_TRIED


@pytest.mark.parametrize("module", ["grpclib.client", "grpclib.moved", "grpclib.moved.client"])
@pytest.mark.parametrize("kind", ["attributes", "words"])
def test_only_a_release_that_is_older_than_a_name_may_lack_it(module, kind, monkeypatch):
    names = PrivateNames("grpclib", module, since="1.10.0", **{kind: "_later"})
    for installed in ("1.10.0rc1", "1.10.0", "2.0"):
        monkeypatch.setattr(metadata, "version", lambda _, installed=installed: installed)
        with pytest.raises(ConfigError, match=f"which grpclib {installed} lacks"):
            require(names)
    monkeypatch.setattr(metadata, "version", lambda _: "1.9.3")
    assert require(names) is False


def test_a_package_without_metadata_does_not_count_as_old(monkeypatch):
    monkeypatch.setattr(metadata, "version", lambda _: metadata.distribution("no such package"))
    with pytest.raises(ConfigError) as raised:
        require(PrivateNames("grpclib", "grpclib.client", "_later", since="1.0.0"))
    assert str(raised.value) == message("grpclib", "grpclib.client._later", "(version unknown)")


async def test_a_node_names_a_core_that_takes_other_arguments(monkeypatch):
    monkeypatch.setattr(cygrpc, "Server", type("Server", (cygrpc.Server,), {"__new__": lambda kind: None}))
    with pytest.raises(ConfigError, match=r"needs grpc._cython.cygrpc.Server\(arguments, xds\)"):
        CoreServer((), print)


async def test_a_node_names_credentials_that_have_changed():
    credentials = grpc.insecure_server_credentials()
    del credentials._credentials
    server = CoreServer((), print)
    try:
        with pytest.raises(ConfigError, match=r"needs grpc.ServerCredentials._credentials"):
            server.listen("127.0.0.1:0", credentials)
    finally:
        await server.stop(0)


@pytest.mark.gate
def test_a_node_names_a_core_that_has_moved():
    program = "import grpc, sys; sys.modules['grpc._cython'] = None; import raftstate.server.rpc.port.core"
    ran = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True)
    assert ran.stderr.endswith(f"ConfigError: {message('grpcio', 'grpc._cython.cygrpc')}\n")


def test_a_module_that_an_import_hook_has_loaded_is_checked_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importlib.import_module("grpclib.protocol").__spec__, "loader", object())
    assert require(PrivateNames("grpclib", "grpclib.protocol", words="_transport"))
    with pytest.raises(ConfigError, match="no_such_name"):
        require(PrivateNames("grpclib", "grpclib.protocol", words="no_such_name"))


def test_code_that_cant_be_read_gives_a_warning_and_is_checked_later(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    importlib.import_module("grpclib.protocol")
    names = PrivateNames("grpclib", "grpclib.protocol", words="no_such_name")
    with monkeypatch.context() as patch:
        patch.setattr(SourceFileLoader, "get_code", fail)
        assert require(names)
    assert "can't check that grpclib.protocol has the names" in caplog.text
    with pytest.raises(ConfigError, match="no_such_name"):
        require(names)
