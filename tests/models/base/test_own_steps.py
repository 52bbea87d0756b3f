"""Tests which steps count as raftstate's own, and so never as payments."""

from __future__ import annotations

from uuid import uuid4

import pytest

from raftstate.models.base.steps.own import NO_RESULT, own_steps

TURN = {"agent_step": "model", "native": ""}


@pytest.mark.parametrize(
    ("own", "others"),
    [
        ({"chat question": {}, "model 1": TURN, "model 2": TURN, "chat answer": None}, {"pay call_1": {}}),
        ({"a: operations": None, "a: model 1": TURN, "a: compaction before model 2": ""}, {"operations": 1}),
        ({"chat question": NO_RESULT, "b: model 1": NO_RESULT}, {}),
        ({"x begin": ["chat", str(uuid4()), None], "x 1": NO_RESULT, "x end": None}, {"y 1": 1}),
        ({"a__model.request #2": {}, "a__sleep": 1}, {"a__function_toolset__<agent>.call_tool:pay for 1": 1}),
        ({}, {"model 1": "trained", "model 2": "trained", "pay begin": "receipt", "pay 1": "receipt"}),
    ],
)
async def test_a_programs_steps_are_told_from_those_of_agents_and_graphs(own, others):
    async def result_of(name):
        return (own | others)[name]

    assert await own_steps(own | others, result_of) == own.keys()
