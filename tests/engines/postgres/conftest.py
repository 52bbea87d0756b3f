"""A new store for each test, on the server that all tests share."""

from __future__ import annotations

import pytest

from tests.support.postgres_server import PostgresServer


@pytest.fixture
def url(postgres: PostgresServer) -> str:
    return postgres.new_url()


@pytest.fixture
def schema(url: str) -> str:
    return url.rpartition("=")[2]
