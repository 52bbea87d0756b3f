"""Lets a package offer names whose modules are imported on first use."""

from __future__ import annotations

import importlib
from collections.abc import Callable


def lazy_names(package: str, **modules: str) -> Callable[[str], object]:
    """Return a package's `__getattr__`. Each keyword is one of its modules, with the names that it offers."""

    def get(name: str) -> object:
        for module, names in modules.items():
            if name in names.split():
                return getattr(importlib.import_module(f"{package}.{module}"), name)
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return get
