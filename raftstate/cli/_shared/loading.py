"""Imports many modules faster."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def loading_modules() -> Iterator[None]:
    """Pause the garbage collector, and then hide from it all objects that exist. Modules make many objects
    and no garbage, so a start and an exit get a fifth faster. Only a program's entry point may use this.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
