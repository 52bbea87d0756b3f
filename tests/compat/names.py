"""Finds the names that modules define. It reads their source, so it needs no agent framework."""

from __future__ import annotations

import ast
import importlib
from collections.abc import Iterator
from pathlib import Path

from raftstate._moved import MOVED

import raftstate

OUTER = "raftstate", "raftstate.errors", "raftstate.state", "raftstate.supervisor", "raftstate.testing"
"""The modules outside of `raftstate.integrations` that are checked."""


def defined(root: Path) -> dict[str, list[str]]:
    """Return the public names that each module of a checkout defines, or lists in `__all__`."""
    return {
        module: sorted({name for name in _definitions(path) if not name.startswith("_")})
        for module, path in _sources(root).items()
    }


def importable() -> dict[str, list[str]]:
    """Return the names that programs can import from each module of this commit, also by its old paths."""
    found = {}
    for module, path in _sources(Path(raftstate.__file__).parents[1]).items():
        if module in OUTER:
            loaded = importlib.import_module(module)
            found[module] = [name for name in dir(loaded) if hasattr(loaded, name)]
        else:
            found[module] = [*_definitions(path), *_imports(path)]
    return found | {old: found[new] for old, new in MOVED.items() if new in found}


def _sources(root: Path) -> dict[str, Path]:
    paths = {
        ".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__"): path
        for path in (root / "raftstate").rglob("*.py")
    }
    return {
        module: path
        for module, path in paths.items()
        if module in OUTER or (module.startswith("raftstate.integrations.") and "._" not in module)
    }


def _definitions(path: Path) -> Iterator[str]:
    for node in ast.parse(path.read_bytes()).body:
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                yield node.name
            case ast.Assign(value=ast.Call(func=ast.Name("TypeVar"))):
                pass  # of no use outside its module
            case ast.Assign(targets=[ast.Name("__all__")]):
                yield from ast.literal_eval(node.value)
            case ast.Assign(targets=[target]) | ast.AnnAssign(target=target):
                yield from (each.id for each in ast.walk(target) if isinstance(each, ast.Name))


def _imports(path: Path) -> Iterator[str]:
    """Yield the names that a module imports when it runs, or on first use by `offer_lazily`."""
    for node in ast.parse(path.read_bytes()).body:
        match node:
            case ast.ImportFrom():
                yield from (alias.asname or alias.name for alias in node.names)
            case ast.Expr(ast.Call(func=ast.Name("offer_lazily"), args=[_, table])):
                yield from " ".join(ast.literal_eval(table).values()).split()
