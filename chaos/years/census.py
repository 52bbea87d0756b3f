"""Counts what this process holds. It needs Linux.

A figure's name begins with its unit, such as "items in Watches._by_id" or "objects of asyncio.Task".

Python itself bounds a `deque` with a `maxlen` and an `lru_cache` with a `maxsize`. Some take hours to fill,
so the census leaves them out, together with the objects that only they hold. It also leaves out cancelled
timers and dead weak references, which asyncio and sqlite3 remove by the hundred.
"""

from __future__ import annotations

import asyncio
import ctypes
import functools
import gc
import operator
import os
import re
import sys
import threading
import weakref
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, compress, repeat
from pathlib import Path
from typing import Any

import raftstate

PACKAGE = "raftstate"
OBJECTS = "objects in all"
PYTHON_BYTES = "bytes of Python's objects"
MALLOC_BYTES = "bytes from malloc"
RESIDENT_BYTES = "bytes of anonymous memory"

_WEAK = (weakref.WeakSet, weakref.WeakKeyDictionary, weakref.WeakValueDictionary)
_CONTAINERS = {dict, list, set, deque, *_WEAK}
_CACHE = type(functools.cache(int))


class _MallocInfo(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _fields_ = [
        (name, ctypes.c_size_t)
        for name in "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost".split()  # noqa: SIM905
    ]


def take_census() -> dict[str, int]:
    """Return the figures of this process. Other threads may go on meanwhile."""
    _clear_own_caches()
    re.purge()  # it keeps 512 patterns
    gc.collect()
    figures = _system_figures()
    tracked = _all_tracked()
    figures |= _container_figures(tracked) | _state_rows(tracked) | _object_figures(tracked)
    return figures


def count_state_rows() -> dict[str, int]:
    """Return the rows in each table of the node that runs in this process; empty: there is none."""
    return _state_rows(_all_tracked())


def _is_own(module: object) -> bool:
    return isinstance(module, str) and module.partition(".")[0] == PACKAGE


def _clear_own_caches() -> None:
    """Empty the bounded caches of raftstate's functions. Weak tables of their arguments then shrink, too."""
    for _, value in _own_globals():
        if type(value) is _CACHE and _is_bounded(value):
            value.cache_clear()


def _own_globals() -> Iterator[tuple[str, Any]]:
    for module_name, module in list(sys.modules.items()):
        if _is_own(module_name):
            for name, value in list(vars(module).items()):
                if not name.startswith("__"):
                    yield f"{module_name}.{name}", value


def _system_figures() -> dict[str, int]:
    status = dict(re.findall(r"(\w+):\s+(\d+)", Path("/proc/self/status").read_text()))
    children = 0
    for file in Path("/proc/self/task").glob("*/children"):
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
            children += len(file.read_text().split())
    figures = {
        "open files": len(os.listdir("/proc/self/fd")),
        "threads": int(status["Threads"]),
        "child processes": children,
        RESIDENT_BYTES: int(status["RssAnon"]) << 10,
    }
    mallinfo = getattr(ctypes.CDLL(None), "mallinfo2", None)
    if mallinfo is not None:
        mallinfo.restype = _MallocInfo
        heap = mallinfo()
        figures[MALLOC_BYTES] = heap.uordblks + heap.hblkhd
    return figures


# ---- finding the objects


def _all_tracked() -> list[Any]:
    """Return the objects that the garbage collector tracks, also those that `gc.freeze` hides from it."""
    # A thread fails if somebody else refers to a tuple that it is still building. So one call of `list` gets
    # all objects, takes those that are no tuples, and drops the rest. It runs no Python code, so no thread
    # can take over meanwhile. The walk finds the finished tuples again.
    objects: list[Any] = []
    fill = map(objects.extend, map(gc.get_objects, [None]))
    take = compress(objects, map(operator.is_not, map(type, objects), repeat(tuple)))
    roots = list(chain(fill, take, iter(objects.clear, None)))
    return _walk([sys.modules, *roots], {id(objects), id(take)}, only_tracked=True)


def _walk(start: list[Any], seen: set[int], *, only_tracked: bool = False) -> list[Any]:
    """Return all that can be reached from `start` without passing an id in `seen`, and add their ids."""
    found: list[Any] = []
    while start:
        by_id = dict(zip(map(id, start), start, strict=True))
        new_ids = set(by_id) - seen
        seen |= new_ids
        new = list(map(by_id.__getitem__, new_ids))
        found += new
        start = gc.get_referents(*new)
        if only_tracked:
            start = list(filter(gc.is_tracked, start))
    return found


def _instances(objects: list[Any], *classes: type) -> list[Any]:
    """Like a filter with `isinstance`, which would wake up lazy proxies and fill the caches of ABCs."""
    wanted = set(classes)
    kinds = {kind for kind in set(map(type, objects)) if not wanted.isdisjoint(kind.__mro__)}
    return list(compress(objects, map(kinds.__contains__, map(type, objects))))


def _is_bounded(container: Any) -> bool:
    if type(container) is _CACHE:
        return container.cache_info().maxsize is not None
    return type(container) is deque and container.maxlen is not None


def _object_figures(tracked: list[Any]) -> dict[str, int]:
    bounded = list(filter(_is_bounded, _instances(tracked, deque, _CACHE)))
    bounded += [timer for timer in _instances(tracked, asyncio.TimerHandle) if timer.cancelled()]
    bounded += [each for each in tracked if type(each) is weakref.ref and each() is None]
    seen = set(map(id, bounded))
    roots = [sys.modules, *_instances(tracked, threading.Thread, asyncio.AbstractEventLoop)]
    counted = _walk(roots, seen)
    left_out = _walk(gc.get_referents(*bounded), seen)
    counted += _walk(tracked, seen)
    del left_out  # they had to live until now, so that their ids were not used again
    figures: Counter[str] = Counter()
    for kind, count in Counter(map(type, counted)).items():
        figures[f"objects of {_name_of(kind)}"] += count
    plain = _instances(counted, str, bytes, bytearray, int, tuple, dict, list, set, deque)
    return {**figures, OBJECTS: len(counted), PYTHON_BYTES: sum(map(sys.getsizeof, plain))}


def _name_of(kind: type) -> str:
    module = vars(kind).get("__module__")
    return f"{module}.{kind.__qualname__}" if isinstance(module, str) else kind.__name__


# ---- what raftstate holds


def _container_figures(tracked: list[Any]) -> dict[str, int]:
    """Return the lengths of the containers in raftstate's modules, classes and objects."""
    own = [kind for kind in _instances(tracked, type) if _is_own(vars(kind).get("__module__"))]
    places = chain(
        _own_globals(),
        ((f"{kind.__name__}.{name}", value) for kind in own for name, value in list(vars(kind).items())),
        chain.from_iterable(
            map(_attributes, compress(tracked, map(set(own).__contains__, map(type, tracked))))
        ),
    )
    figures: Counter[str] = Counter()
    for name, value in places:
        if length := _length(value):
            figures[f"items in {name}"] += length
    return figures


def _attributes(thing: object) -> Iterator[tuple[str, Any]]:
    kind = type(thing)
    names = [name for base in kind.__mro__ for name in vars(base).get("__slots__", ())]
    with suppress(AttributeError):
        names += list(object.__getattribute__(thing, "__dict__"))
    for name in names:
        with suppress(AttributeError):  # an empty slot
            yield f"{kind.__name__}.{name}", object.__getattribute__(thing, name)


def _length(value: Any) -> int:
    """Return the items of an unbounded container, and of the containers that are its values; else 0."""
    kind = type(value)
    if (_CONTAINERS.isdisjoint(kind.__mro__) and kind is not _CACHE) or _is_bounded(value):
        return 0
    if kind is _CACHE:
        return value.cache_info().currsize
    inner = list(dict.values(value)) if dict in kind.__mro__ else []
    return len(value) + sum(len(each) for each in _instances(inner, *_CONTAINERS) if not _is_bounded(each))


def _state_rows(tracked: list[Any]) -> dict[str, int]:
    module = sys.modules.get("raftstate.server.storage.state.state")
    if module is None:
        return {}
    from raftstate.server.machine.rows.tables import Table

    for state in _instances(tracked, module.StateStore):
        with suppress(raftstate.ClosedError), state.read() as tables:  # a closed one may still be around
            rows = {table.name: tables.count(table) for table in Table}
            # The keys have figures of their own. Each has its newest change.
            rows[Table.CHANGES.name] -= rows.pop(Table.INDEX.name)
            return {f"rows in {name}": count for name, count in rows.items()}
    return {}
