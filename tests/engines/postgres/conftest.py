"""A new store for each test, on the server that all tests share."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

import raftstate
from tests.support.postgres_server import PostgresServer


@pytest.fixture
def url(postgres: PostgresServer) -> str:
    return postgres.new_url()


@pytest.fixture
def schema(url: str) -> str:
    return url.rpartition("=")[2]


@pytest.fixture
async def store(url: str) -> AsyncIterator[raftstate.AsyncClient]:
    async with raftstate.connect_async(url, timeout=60) as store:
        yield store
