"""Runs LangGraph's conformance suite for checkpointers on raftstate."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator

import pytest
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.checkpoint.conformance.capabilities import Capability

from raftstate.integrations.langgraph import AsyncRaftSaver, RaftSaver

TESTS = {
    "put": 17,
    "put_writes": 10,
    "get_tuple": 10,
    "list": 16,
    "delete_thread": 5,
    "delete_for_runs": 7,
    "copy_thread": 8,
    "prune": 8,
}
"""The number of tests per capability in version 0.0.2 of the suite."""


@pytest.mark.parametrize("capability", list(Capability))
@pytest.mark.parametrize("kind", [AsyncRaftSaver, RaftSaver])
def test_a_capability_is_detected_and_passes(kind: type[AsyncRaftSaver], capability: Capability) -> None:
    @checkpointer_test(name=kind.__name__)
    async def saver() -> AsyncIterator[AsyncRaftSaver]:
        async with kind(os.environ["RAFTSTATE_TEST_URL"]) as made:
            yield made

    result = asyncio.run(validate(saver, capabilities={capability.value})).results[capability.value]
    assert (result.detected, result.tests_passed, result.failures) == (True, TESTS[capability.value], [])
