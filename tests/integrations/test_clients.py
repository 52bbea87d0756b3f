"""Checks of the client that an integration gets."""

from __future__ import annotations

import importlib
import sys

import pytest

import raftstate
from raftstate.errors import InvalidArgumentError
from raftstate.integrations._shared.clients import for_asyncio, for_threads


def test_a_wrong_client_is_refused_with_advice_how_to_get_the_right_one(
    store: raftstate.Client, async_store: raftstate.AsyncClient
) -> None:
    assert for_threads(store) is store
    assert for_asyncio(async_store).outside is async_store
    for wrong, what in ((async_store, "AsyncClient"), ("embedded:state", "str"), (None, "NoneType")):
        with pytest.raises(InvalidArgumentError, match=rf"as raftstate\.connect returns it; got {what}$"):
            for_threads(wrong)  # type: ignore[arg-type]
    for wrong, what in ((store, "Client"), ("embedded:state", "str"), (None, "NoneType")):
        with pytest.raises(
            InvalidArgumentError, match=rf"as raftstate\.connect_async returns it; got {what}$"
        ):
            for_asyncio(wrong)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("adapter", "module", "package"),
    [
        ("openai_agents", "agents.memory", "openai-agents"),
        ("fastmcp", "key_value.aio.stores.base", "py-key-value-aio"),
    ],
)
def test_a_missing_framework_is_named_by_its_package(
    monkeypatch: pytest.MonkeyPatch, adapter: str, module: str, package: str
) -> None:
    monkeypatch.setitem(sys.modules, module, None)
    monkeypatch.delitem(sys.modules, f"raftstate.integrations.{adapter}", raising=False)
    with pytest.raises(ModuleNotFoundError, match=f"pip install .*{package}"):
        importlib.import_module(f"raftstate.integrations.{adapter}")
