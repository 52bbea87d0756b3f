"""Checks rules for the source code: the direction of imports, forbidden flags, the format of docstrings, and
texts that no file may contain.
"""

from __future__ import annotations

import ast
import inspect
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
PACKAGE = ROOT / "raftstate"

# layer -> the parts of raftstate that it imports. It may import nothing else, and must import all of them.
# The client imports `models`, which is a higher layer, only in the methods that open one. The package itself,
# `__init__`, loads client and models, so only what it does not load may import it.
ALLOWED: dict[str, set[str]] = {
    "errors": set(),
    "lifeline": set(),
    "measure": set(),
    "exit_cleanup": set(),
    "threads": {"errors"},
    "loop_calls": {"errors"},
    "sync_face": {"errors"},
    "logs": {"exit_cleanup", "threads"},
    "address": {"errors"},
    "port_check": {"address", "errors"},
    "compression": set(),
    "framing": {"address"},
    "permissions": {"errors"},
    "syncing": set(),
    "textfile": set(),
    "tomlfile": {"errors", "textfile"},
    "config": {"address", "errors"},
    "config_sources": {"config", "errors", "tomlfile"},
    "folder": {
        "address",
        "config",
        "config_sources",
        "errors",
        "permissions",
        "syncing",
        "textfile",
        "tomlfile",
    },
    "tls": {"errors", "logs"},
    "tls_listener": {"address", "errors", "logs", "tls"},
    "core": {"core", "errors"},
    "machine": {"machine", "core", "pb", "errors", "wrapped_keys"},
    "store": {
        "store",
        "core",
        "machine.hot_rows",
        "machine.tables",
        "compression",
        "errors",
        "measure",
        "permissions",
        "syncing",
        "threads",
    },
    "node": {
        "node",
        "tls_listener",
        "tls",
        "store",
        "machine",
        "core",
        "pb",
        "address",
        "errors",
        "port_check",
        "logs",
        "measure",
        "syncing",
        "threads",
    },
    "rpc": {
        "rpc",
        "wrapped_keys",
        "node",
        "machine",
        "core.types",
        "pb",
        "tls_listener",
        "address",
        "errors",
        "framing",
        "tls",
        "port_check",
        "logs",
        "measure",
    },
    "ops": {
        "ops",
        "tls_listener",
        "node",
        "store",
        "core",
        "machine.layout",
        "machine.tables",
        "backup_note",
        "pb",
        "rpc.meter",
        "errors",
        "logs",
        "measure",
        "threads",
        "tls",
    },
    "joiner_folder": {"client", "config", "folder"},
    "supervisor": {
        "config",
        "config_sources",
        "connecting",
        "folder",
        "joiner_folder",
        "lifeline",
        "owner",
        "address",
        "errors",
        "permissions",
        "tomlfile",
    },
    "owner": {"errors", "logs", "permissions"},
    "server": {
        "server",
        "owner",
        "tls_listener",
        "tls",
        "ops",
        "rpc",
        "node",
        "store",
        "machine",
        "core",
        "config",
        "folder",
        "address",
        "errors",
        "logs",
        "permissions",
        "textfile",
        "threads",
    },
    "calls": {"calls", "pb", "errors"},
    "client": {
        "calls",
        "client",
        "pb",
        "address",
        "exit_cleanup",
        "errors",
        "framing",
        "loop_calls",
        "sync_face",
        "textfile",
        "threads",
        "tls",
        "models",
    },
    "encryption": {
        "encryption",
        "backup_note",
        "calls",
        "client",
        "errors",
        "models",
        "pb",
        "textfile",
        "threads",
        "wrapped_keys",
    },
    "connecting": {"calls", "client", "embedded", "encryption", "etcd", "errors", "tls"},
    "backup_note": set(),
    "wrapped_keys": set(),
    "backup": {
        "backup",
        "wrapped_keys",
        "backup_note",
        "calls",
        "client",
        "compression",
        "encryption",
        "errors",
        "permissions",
        "syncing",
        "threads",
    },
    "offline": {
        "offline",
        "backup",
        "node.members",
        "store",
        "machine",
        "core",
        "config",
        "config_sources",
        "folder",
        "errors",
        "permissions",
        "tomlfile",
    },
    "embedded": {
        "embedded",
        "server",
        "rpc",
        "client",
        "folder",
        "exit_cleanup",
        "errors",
        "loop_calls",
        "logs",
        "threads",
    },
    "etcd": {"etcd", "calls", "client", "pb", "errors", "tls"},
    "doctor": {
        "backup_note",
        "doctor",
        "config",
        "client",
        "connecting",
        "tls",
        "port_check",
        "address",
        "errors",
        "syncing",
    },
    "testing": {"client", "connecting", "supervisor"},
    "state": {"models"},
    "models": {
        "models",
        "calls",
        "compression",
        "exit_cleanup",
        "errors",
        "sync_face",
        "threads",
        "wrapped_keys",
    },
    "integrations": {
        "__init__",
        "integrations",
        "models",
        "calls",
        "client",
        "connecting",
        "compression",
        "loop_calls",
        "threads",
        "errors",
    },
    "ui": {
        "__init__",
        "ui",
        "doctor",
        "models",
        "calls",
        "client",
        "connecting",
        "backup_note",
        "wrapped_keys",
        "threads",
        "port_check",
        "address",
        "errors",
    },
    "__main__": {"cli"},
    "cli": {
        "encryption",
        "ui",
        "__init__",
        "calls",
        "cli",
        "sync_face",
        "owner",
        "doctor",
        "server",
        "supervisor",
        "client",
        "connecting",
        "models",
        "integrations",
        "config",
        "config_sources",
        "folder",
        "lifeline",
        "logs",
    }
    | {
        "tls",
        "backup",
        "offline",
        "joiner_folder",
        "port_check",
        "address",
        "errors",
        "permissions",
        "tomlfile",
    },
}
# Subpackage of raftstate/node -> the other parts of raftstate/node that it imports.
ROOMS: dict[str, set[str]] = {
    "peers": set(),
    "snapshots": {"environment", "fitness", "peers"},
    "consensus": {"applied", "clock", "environment", "fitness", "peers", "snapshots"},
    "members": {"applied", "consensus", "environment", "peers"},
    "files": {"consensus", "environment", "snapshots"},
    "repair": {"clock", "consensus", "environment", "files", "peers", "snapshots"},
    "watch": {"environment", "service"},
}
THIRD_PARTY_OF_CORE = {"msgspec"}
IN_THE_ROOT = {
    ".gitignore",
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "LICENSE",
    "Makefile",
    "README.md",
    "constraints.txt",
    "pyproject.toml",
}


@cache
def modules() -> list[Path]:
    return [path for path in sorted(PACKAGE.rglob("*.py")) if "pb" not in path.relative_to(PACKAGE).parts]


@cache
def nodes_of(path: Path) -> list[ast.AST]:
    """Return the nodes of a module's syntax tree that the rules are about."""
    kinds = (ast.Import, ast.ImportFrom, ast.Call, ast.Attribute, ast.Expr, ast.ExceptHandler)
    return [node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, kinds)]


def layer_of(path: Path) -> str:
    first = path.relative_to(PACKAGE).parts[0]
    return first.removesuffix(".py")


def imports(path: Path) -> Iterator[str]:
    for node in nodes_of(path):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            module = node.module or ""
            yield from (f"{module}.{alias.name}" for alias in node.names)


@cache
def imports_of_raftstate(path: Path) -> list[str]:
    """Return the parts of raftstate that a module imports. `import raftstate` counts as `__init__`."""
    names = ("raftstate.__init__" if name == "raftstate" else name for name in imports(path))
    return [name.removeprefix("raftstate.") for name in names if name.startswith("raftstate.")]


def covers(item: str, name: str) -> bool:
    return name == item or name.startswith(item + ".")


def test_imports_run_one_way() -> None:
    forbidden = [
        f"{path.relative_to(PACKAGE)} may not import raftstate.{name}"
        for path in modules()
        if (layer := layer_of(path)) != "__init__"
        for name in imports_of_raftstate(path)
        if not any(covers(item, name) for item in ALLOWED[layer])
    ]
    assert forbidden == []


@pytest.mark.parametrize("room", ROOMS)
def test_subpackages_of_node_import_one_another_in_one_direction_only(room: str) -> None:
    used = {
        name.split(".")[1]
        for path in (PACKAGE / "node" / room).glob("*.py")
        for name in imports_of_raftstate(path)
        if name.startswith("node.")
    }
    assert used - {room} == ROOMS[room]
    assert not any(room in ROOMS.get(other, set()) for other in used - {room})


def test_every_allowed_import_is_used() -> None:
    used: dict[str, set[str]] = {layer: set() for layer in ALLOWED}
    for path in modules():
        used.setdefault(layer_of(path), set()).update(imports_of_raftstate(path))
    unused = [
        f"{layer} imports no {item}"
        for layer, items in ALLOWED.items()
        for item in items
        if not any(covers(item, name) for name in used[layer])
    ]
    assert unused == []


def test_the_core_needs_nothing_but_msgspec() -> None:
    for path in sorted((PACKAGE / "core").rglob("*.py")):
        for name in imports(path):
            top = name.partition(".")[0]
            assert top in sys.stdlib_module_names or top in THIRD_PARTY_OF_CORE | {"raftstate"}, (
                f"{path.name}: {name}"
            )
            assert top not in {"asyncio", "time", "threading", "socket"}, (
                f"{path.name} imports {name}: the core has no clock and no I/O"
            )


def test_only_the_store_imports_lmdb() -> None:
    users = {
        layer_of(path) for path in modules() if any(name.split(".")[0] == "lmdb" for name in imports(path))
    }
    assert users == {"store"}


def keywords_of_calls() -> Iterator[tuple[str, ast.keyword]]:
    for path in modules():
        for node in nodes_of(path):
            if isinstance(node, ast.Call):
                yield from ((str(path.relative_to(PACKAGE)), keyword) for keyword in node.keywords)


@pytest.mark.case(49)
def test_no_durability_flag_is_weakened_except_sync_for_the_state() -> None:
    flags = [
        (path, keyword.arg)
        for path, keyword in keywords_of_calls()
        if keyword.arg in {"writemap", "map_async", "metasync", "sync"}
    ]
    assert flags == [("store/start.py", "sync")]


def test_only_one_module_calls_fsync() -> None:
    users = {
        str(path.relative_to(PACKAGE))
        for path in modules()
        for node in nodes_of(path)
        if isinstance(node, ast.Attribute) and node.attr in {"fsync", "fdatasync"}
    }
    assert users == {"syncing.py"}


def test_whoever_expects_undecodable_bytes_also_expects_undecodable_text() -> None:
    """Of text that is not UTF-8, msgspec raises no `DecodeError`, but Python's `UnicodeDecodeError`."""
    caught = [
        (path, ast.unparse(node.type))
        for path in modules()
        for node in nodes_of(path)
        if isinstance(node, ast.ExceptHandler) and node.type is not None
    ]
    expecting = [(path, kinds) for path, kinds in caught if "msgspec.DecodeError" in kinds]
    assert expecting
    assert [each for each in expecting if not re.search("UnicodeDecodeError|ValueError", each[1])] == []


def docstrings(path: Path) -> Iterator[str]:
    """Yield all strings that are statements. So this includes the docstrings of attributes."""
    for node in nodes_of(path):
        if (
            isinstance(node, ast.Expr)
            and isinstance(node.value, ast.Constant)
            and isinstance(node.value.value, str)
        ):
            yield inspect.cleandoc(node.value.value)


def test_docstrings_are_well_formatted() -> None:
    for path in modules():
        for docstring in docstrings(path):
            for paragraph in re.split(r"\n\n+", docstring):
                if not paragraph.startswith(" "):  # indented paragraphs are tables or diagrams
                    assert_well_set(paragraph, path)


def assert_well_set(paragraph: str, path: Path) -> None:
    heading, *items = paragraph.splitlines()
    for line in (heading, *items):
        assert "   " not in line.strip(), f"{path}: several spaces within prose: {line}"
    if heading in {"Args:", "Raises:", "Attributes:"}:
        for item in items:
            assert re.match(r"    [\w.]+(, [\w.]+)*: |        \S", item), (
                f"{path}: neither an item nor its continuation: {item}"
            )


def test_every_line_of_the_core_without_coverage_gives_the_reason() -> None:
    for path in sorted((PACKAGE / "core").rglob("*.py")):
        for number, line in enumerate(path.read_text().splitlines(), 1):
            if "pragma" in line:
                assert re.search(r"  # pragma: no (cover|branch) - \w+( \w+){2,}", line), (
                    f"{path.name}:{number}: a line without coverage must give the reason"
                )


def tracked_files() -> list[str]:
    """Return the paths of all files in the repository; none outside of a clone."""
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=False)
    return listed.stdout.split("\0")[:-1]


def test_no_stray_file_is_in_the_repository() -> None:
    """A mistyped command may write a file that the next commit then takes along."""
    paths = tracked_files()
    assert [path for path in paths if not re.fullmatch(r"[\w./-]+", path)] == []
    assert {path for path in paths if "/" not in path} <= IN_THE_ROOT


def test_the_project_names_no_machine_and_no_package_index() -> None:
    pattern = re.compile(
        r"https?://[^ \"]*/(simple|packages)/|--index-url|/home/[a-z]|/(?:root|work)/|/tmp/[a-z]"
        r"|pip install '?raftstate(?!\S* @ git)"  # no package index has it, so only a clone or a URL works
    )
    paths = [ROOT / name for name in tracked_files()] or list(PACKAGE.rglob("*.py"))
    for path in paths:
        if path == Path(__file__) or not path.is_file():
            continue
        match = pattern.search(path.read_text(errors="replace"))
        assert match is None, f"{path.relative_to(ROOT)}: {match and match[0]}"
