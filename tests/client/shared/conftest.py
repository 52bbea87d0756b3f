from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

import raftstate
from tests.support.stores import url  # noqa: F401 - threads would block the loop of the other tests' node


@pytest.fixture
async def other(url, connect_options) -> AsyncIterator[raftstate.AsyncClient]:  # noqa: F811
    """A second client of the same store."""
    async with raftstate.connect_async(url, **connect_options) as store:
        yield store
