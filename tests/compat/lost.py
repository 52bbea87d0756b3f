"""Compares the JSON of an earlier release with the current one, and finds what is missing. Additions are
fine."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from typing import Any


def check_kept(release: str, before: Any, now: Any) -> None:
    """Fail with a list of everything that the release had and that is now missing or different."""
    found = list(lost(before, now))
    assert not found, "\n".join((f"{release} had what this commit lacks:", *found))


def lost(before: Any, now: Any, path: str = "") -> Iterator[str]:
    """Yield a line for each difference that may break a program.

    Lists are compared as sets: each earlier item must still exist. A list named "required" must not grow. A
    text such as "(key, *, timeout=None)" is a signature: every call that it allowed must still work.
    """
    if isinstance(before, dict) and isinstance(now, dict):
        for name, value in before.items():
            inner = f"{path}: {name}" if path else name
            if name not in now:
                yield f"{inner}: is gone"
            elif name == "required":
                yield from (f"{path}: {new} is required now" for new in now[name] if new not in value)
            else:
                yield from lost(value, now[name], inner)
    elif isinstance(before, list) and isinstance(now, list):
        yield from (f"{path}: {item} is gone" for item in before if not _has(now, item))
    elif _is_signature(before) and _is_signature(now):
        yield from (f"{path}: {what}" for what in _lost_calls(before, now))
    elif before != now:
        yield f"{path}: was {before!r}, is {now!r}"


def _has(items: list[Any], item: Any) -> bool:
    """Return whether a list has an item, or an overload that allows all its calls."""
    return item in items or (_is_signature(item) and any(not any(lost(item, each)) for each in items))


def _is_signature(value: Any) -> bool:
    return isinstance(value, str) and value.removeprefix("async ").startswith("(")


def _lost_calls(before: str, now: str) -> Iterator[str]:
    if before.startswith("async ") != now.startswith("async "):
        yield f"was {before}, is {now}"
    old, new = _arguments(before), _arguments(now)
    by_position, by_name, defaults = _ways(new)
    old_by_position, old_by_name, old_defaults = _ways(old)
    for place, name in enumerate(old_by_position):
        if by_position[place : place + 1] != [name] and not new.vararg:
            yield f"argument {place + 1} is no longer {name}"
    for name in old_by_name:
        if name not in by_name and not new.kwarg:
            yield f"there is no argument {name} any more"
        elif name in old_defaults and name in by_name and defaults.get(name) != old_defaults[name]:
            yield f"the default of {name} was {old_defaults[name]}, is {defaults.get(name, 'none')}"
    for name in by_name:
        if name not in old_by_name and name not in defaults:
            yield f"the new argument {name} is required"
    if old.vararg and not new.vararg:
        yield f"*{old.vararg.arg} is gone"


def _arguments(signature: str) -> ast.arguments:
    function = ast.parse(f"def f{signature.removeprefix('async ')}: ...").body[0]
    assert isinstance(function, ast.FunctionDef)
    return function.args


def _ways(arguments: ast.arguments) -> tuple[list[str], list[str], dict[str, str]]:
    """Return the names of positional arguments, the names of keyword arguments, and the defaults."""
    both = [argument.arg for argument in (*arguments.posonlyargs, *arguments.args)]
    named = [argument.arg for argument in (*arguments.args, *arguments.kwonlyargs)]
    defaults = dict(zip(reversed(both), map(ast.unparse, reversed(arguments.defaults)), strict=False))
    for argument, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True):
        if default is not None:
            defaults[argument.arg] = ast.unparse(default)
    return both, named, defaults
