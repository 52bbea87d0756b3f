"""Loads a function of the user's program that a command line names."""

from __future__ import annotations

import difflib
import importlib
import os
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from raftstate.errors import InvalidArgumentError


def imported(path: str, example: str) -> Callable[..., Any]:
    """Return the function MODULE:FUNCTION. `example`: one for the message. Raises InvalidArgumentError."""
    module, _, name = path.partition(":")
    if not name:
        raise InvalidArgumentError(f"give MODULE:FUNCTION, such as {example}; got {path!r}")
    loaded = imported_module(module, path, example)
    found: Callable[..., Any] | None = getattr(loaded, name, None)
    if not callable(found):
        like = difflib.get_close_matches(name, [key for key, each in vars(loaded).items() if callable(each)])
        advice = f"; did you mean {like[0]!r}?" if like else ""
        raise InvalidArgumentError(f"module {module!r} has no function {name!r}{advice}")
    return found


def imported_module(module: str, path: str, example: str) -> ModuleType:
    """Return the module that an argument `path` names. Raises InvalidArgumentError."""
    if not module or module.startswith("."):
        raise InvalidArgumentError(f"give MODULE:FUNCTION, such as {example}; got {path!r}")
    sys.path.insert(0, os.getcwd())
    try:
        return importlib.import_module(module)
    except ModuleNotFoundError as error:
        if not f"{module}.".startswith(f"{error.name}."):
            raise  # the module itself imports something that is missing
        dotted = module.removesuffix(".py").replace("/", ".")
        advice = (
            "check the name"
            if dotted == module
            else f"write it as in an import: {dotted}{path[len(module) :]}"
        )
        raise InvalidArgumentError(
            f"there is no module {module!r} in {os.getcwd()} or on Python's path; {advice}"
        ) from None
