"""Describes how to try all calls of a class that knows an owner."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, NamedTuple

import raftstate

SECRET = "stolen"


class Opened(NamedTuple):
    """An object that was opened for an owner."""

    it: Any
    store: raftstate.Client
    owner: str | None

    def call(self, call: Call) -> Any:
        """Make a call to its end, whether it is sync, async or an iterator."""
        result = call(self)
        if isinstance(result, AsyncIterator):
            result = _collect(result)
        if inspect.isawaitable(result):
            # A saver has a client for threads, which its own event loop must not call.
            run = asyncio.run if hasattr(self.it, "client") else self.store._run
            return run(asyncio.wait_for(result, 60))
        return [*result] if isinstance(result, Iterator) else result


Call = Callable[[Opened], Any]


class Subject(NamedTuple):
    """A class and its calls. The first word of a call's name is the method.

    Attributes:
        open: takes the store and an owner.
        fill: the calls that store `SECRET`.
        refused: these must raise for a wrong owner.
        blind: these must neither show nor change the data. With the right owner, they do one of both.
        exempt: the other public names, separated by spaces.
        needs_keys: whether it has owners only in an encrypted store.
        is_per_call: only the methods that take `owner=` count.
    """

    open: Callable[[raftstate.Client, str | None], Any]
    fill: tuple[Call, ...]
    refused: dict[str, Call]
    blind: dict[str, Call] = {}  # noqa: RUF012 (nobody changes it)
    exempt: str = ""
    needs_keys: bool = False
    is_per_call: bool = False

    def opened(self, store: raftstate.Client, owner: str | None) -> Opened:
        return Opened(self.open(store, owner), store, owner)

    def filled(self, store: raftstate.Client, owner: str | None) -> Opened:
        opened = self.opened(store, owner)
        for call in self.fill:
            opened.call(call)
        return opened


async def _collect(items: AsyncIterator[Any]) -> list[Any]:
    return [each async for each in items]


def calls(names: str, *arguments: Any, **named: Any) -> dict[str, Call]:
    """Return the calls of some methods, all with the same arguments."""
    return {name: lambda o, name=name: getattr(o.it, name)(*arguments, **named) for name in names.split()}


def calls_with_owner(names: str, *arguments: Any, **named: Any) -> dict[str, Call]:
    return {
        name: lambda o, name=name: getattr(o.it, name)(*arguments, **named, owner=o.owner)
        for name in names.split()
    }


def within(manager: Any, use: Callable[[Any], Any]) -> Any:
    with manager as entered:
        return use(entered)
