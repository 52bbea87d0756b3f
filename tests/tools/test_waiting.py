"""The tests' own way to wait returns what it waited for, and says what never came true."""

import asyncio

import pytest

from tests.support import waiting
from tests.support.waiting import until, until_async


async def test_the_first_true_value_is_returned():
    values = iter([None, "one", 0, "two", [], "three"])
    assert until(lambda: next(values)) == "one"
    assert await until_async(lambda: next(values)) == "two"
    assert await until_async(lambda: asyncio.sleep(0, next(values))) == "three"


async def test_a_hang_names_the_condition_and_the_detail(monkeypatch):
    monkeypatch.setattr(waiting, "HANG_S", 0.01)
    with pytest.raises(AssertionError, match=r"lambda: 1 > 2.*\nthe log$"):
        until(lambda: 1 > 2, lambda: "the log")
    with pytest.raises(AssertionError, match=r"asyncio.Event\(\).wait\(\).*\nno answer$"):
        await until_async(lambda: asyncio.Event().wait(), "no answer")
    with pytest.raises(AssertionError, match="built-in method copy"):
        until([].copy)


async def test_a_timeout_in_the_condition_is_no_hang():
    with pytest.raises(TimeoutError):
        await until_async(lambda: asyncio.wait_for(asyncio.Event().wait(), 0))
