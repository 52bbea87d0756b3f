from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

import raftstate


@pytest.fixture
async def other(url: str, connect_options: dict[str, object]) -> AsyncIterator[raftstate.AsyncClient]:
    """A second client of the same store."""
    async with raftstate.connect_async(url, **connect_options) as store:
        yield store
