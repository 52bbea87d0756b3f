"""Checks that another package still has the private names that we rely on.

A package may change such a name in any release. Often nothing would raise: we would just miss a hook or a
key, and could lose data. So each feature checks its names at its first use.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from functools import cache, reduce
from importlib import import_module
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec
from types import CodeType
from typing import Any, NamedTuple

from raftstate.errors import ConfigError

log = logging.getLogger(__name__)

NEWEST_TRIED = {
    "django": "5.2.20",
    "django-tasks": "0.12.0",
    "grpcio": "1.86.1",
    "grpclib": "0.4.9",
    "langgraph": "1.3.7",
    "langgraph-checkpoint": "4.4.3",
    "openai-agents": "0.33.1",
    "py-key-value-aio": "0.5.0",
    "pydantic": "2.14.4",
    "pydantic-ai-slim": "2.86.0",
}
"""A test keeps these equal to the pins in constraints.txt."""


class PrivateNames(NamedTuple):
    """Names in a module of another package. Spaces separate them.

    Attributes:
        package: its name for pip.
        module: the module's full name.
        attributes: the attributes that the module must have, such as "Channel._connect".
        words: names or strings that must occur in its code. This is for names that no class shows:
            attributes of instances, keys of dicts, and hooks that the package looks for in our classes.
        since: the lowest version with these names; empty: every supported version has them.
    """

    package: str
    module: str
    attributes: str = ""
    words: str = ""
    since: str = ""


def require(names: PrivateNames) -> bool:
    """Return True if the names exist, and False if the installed release is older than they are.

    Raises `ConfigError` otherwise. If the code can't be read, this warns, and the next call checks again.
    """
    try:
        return _check(names)
    except OSError as error:  # such as a lack of descriptors, or a deploy that has removed the file
        log.warning("can't check that %s has the names that raftstate needs: %s", names.module, error)
        return True


@cache
def _check(names: PrivateNames) -> bool:
    try:
        missing = next(_missing_names(names), None)
    except ImportError:
        missing = names.module
    if missing is None:
        return True
    installed = _installed_version(names.package)
    if installed and _numbers(installed) < _numbers(names.since):
        return False
    raise missing_name_error(names.package, missing)


def missing_name_error(package: str, name: str) -> ConfigError:
    """Return the error for a private name that the installed release of a package lacks."""
    tried = NEWEST_TRIED[package]
    return ConfigError(
        f"raftstate needs {name}, which {package} {_installed_version(package) or '(version unknown)'} lacks."
        f" The newest version that we have tried is {tried}. Upgrade raftstate, or run:"
        f" pip install '{package}=={tried}'"
    )


def _missing_names(names: PrivateNames) -> Iterator[str]:
    for path in names.attributes.split():
        try:
            reduce(getattr, path.split("."), import_module(names.module))
        except AttributeError:
            yield f"{names.module}.{path}"
    code = _code_of(names.module) if names.words else None
    if code is not None:
        used = set(_words_in(code))
        yield from (f"{word!r} in {names.module}" for word in names.words.split() if word not in used)


def _code_of(module: str) -> CodeType | None:
    """Return the bytecode of a module, without running it. None: it was compiled to machine code."""
    spec: Any = find_spec(module)
    if spec is None:
        raise ModuleNotFoundError(module)
    # The import hooks of test runners and tracers may put in a loader that lacks this method.
    loader: Any = spec.loader if hasattr(spec.loader, "get_code") else SourceFileLoader(module, spec.origin)
    code: CodeType | None = loader.get_code(module)
    return code


def _words_in(constant: object) -> Iterator[str]:
    if isinstance(constant, str):
        yield constant
    elif isinstance(constant, CodeType):
        yield from _words_in(constant.co_names + constant.co_consts)
    elif isinstance(constant, tuple | frozenset):
        for each in constant:
            yield from _words_in(each)


def _installed_version(package: str) -> str:
    """Return the version of a package; empty: it was installed without its metadata."""
    from importlib import metadata  # slow to import, and only needed if a name is missing

    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return ""


def _numbers(version: str) -> list[int]:
    """Return the first three numbers of a version. So a release candidate counts as its release."""
    return [int(each) for each in re.findall(r"\d+", version)[:3]]
