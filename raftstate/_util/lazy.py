"""Lets a package offer names whose modules are imported on first use."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Mapping


def offer_lazily(package: str, modules: Mapping[str, str]) -> None:
    """Give a package `__getattr__`, `__dir__`, and an `__all__` if it has none.

    `modules`: the names that it offers, by its modules.
    """
    namespace = vars(sys.modules[package])
    module_of = {name: module for module, names in modules.items() for name in names.split()}
    children = {module.partition(".")[0] for module in modules}

    def get(name: str) -> object:
        if name in children:
            return importlib.import_module(f"{package}.{name}")
        if name not in module_of:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        namespace[name] = getattr(importlib.import_module(f"{package}.{module_of[name]}"), name)
        return namespace[name]

    namespace.setdefault("__all__", sorted(module_of))
    namespace.update(__getattr__=get, __dir__=lambda: sorted({*namespace, *module_of}))
