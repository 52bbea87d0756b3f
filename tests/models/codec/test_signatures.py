"""The shape of a call's result, and of a parameter, is found for every kind of callable."""

from __future__ import annotations

import asyncio
import functools
import gc
import weakref
from collections.abc import Awaitable, Coroutine
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NoReturn, Self, TypeVar
from unittest.mock import AsyncMock, MagicMock, Mock, create_autospec

import pytest

from raftstate.errors import InvalidArgumentError
from raftstate.models.codec.shapes import parameter_shape, result_shape, shape_of

if TYPE_CHECKING:
    from fractions import Fraction

T = TypeVar("T")


@dataclass
class Hit:
    url: str

    def copies(self) -> list[Self]: ...

    @classmethod
    def parse(cls, text: str) -> Self: ...

    async def __call__(self, hit: Hit) -> int: ...


def search(hit: Hit, weight: Fraction) -> Hit: ...
async def search_async() -> Hit: ...
def awaitable() -> Awaitable[Hit]: ...
def coroutine() -> Coroutine[Any, Any, Hit]: ...
def either() -> Hit | Awaitable[Hit]: ...
def nothing() -> None: ...
def never() -> NoReturn: ...
def same(value: T) -> T: ...
def hidden() -> Fraction: ...


def decorated(function):
    @functools.wraps(function)
    def wrapper(*args):
        return function(*args)

    return wrapper


@pytest.mark.parametrize(
    ("function", "args", "hint"),
    [
        *((each, (), Hit) for each in (search, search_async, awaitable, coroutine, either, Hit, Hit.parse)),
        (functools.partial(search, 1), (), Hit),
        (decorated(functools.cache(search)), (), Hit),
        (decorated(Hit.parse), (), Hit),
        (Hit("a").copies, (), list[Hit]),
        (Hit("a"), (), int),
        (str, (), str),
        (nothing, (), type(None)),
        (asyncio.to_thread, (search, 1), Hit),
        (functools.partial(asyncio.to_thread, search), (1,), Hit),
        (asyncio.to_thread, (lambda: 1,), Any),
        *((each, (), Any) for each in (never, same, len, "a".upper, asyncio.sleep, lambda: 1)),
        *((each, (), Any) for each in (Mock(), MagicMock(), AsyncMock(), Mock(spec=search))),
        (create_autospec(search), (), Any),
    ],
)
def test_the_result_has_the_annotation_of_the_function_that_runs(function, args, hint):
    assert result_shape(function, args, "the result") is shape_of(hint, "the result")


@pytest.mark.parametrize("function", [search, decorated(search), functools.partial(search), Hit("a")])
def test_a_parameter_has_its_annotation_even_if_another_one_cannot_be_resolved(function):
    assert parameter_shape(function, "hit", "the data") is shape_of(Hit, "the data")


def test_an_annotation_that_cannot_be_resolved_is_refused_with_advice():
    with pytest.raises(InvalidArgumentError, match=r"the result .* `Fraction` of hidden .*TYPE_CHECKING"):
        result_shape(hidden, (), "the result")


def test_a_local_class_is_found_in_the_closure_and_may_name_itself():
    @dataclass
    class Local:
        below: list[Local]

    def make() -> Local:
        return Local([Local([])])

    shape = result_shape(make, (), "the result")
    assert shape.decode(shape.encode(make(), "result"), "the result") == make()


@pytest.mark.gate
def test_a_closure_and_the_owner_of_a_method_are_not_kept_alive():
    def ask(hit):
        def step() -> str:
            return hit.url

        for function in (step, lambda: hit, hit.copies, hit, functools.partial(search, hit)):
            result_shape(function, (), "the result")
        return weakref.ref(hit)

    reference = ask(Hit("a"))
    gc.collect()
    assert reference() is None
