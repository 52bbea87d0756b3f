"""Random values of random annotated types pass through real jobs."""

import itertools
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings

import raftstate
from tests.support.annotated import annotated_values, classes_of


def annotated(function: Callable[..., Any], hint: Any) -> Callable[..., Any]:
    function.__annotations__ = {"data": hint, "return": hint}
    return function


def pass_through_a_job(store: raftstate.Client, name: str, hint: Any, value: object) -> dict[str, object]:
    """Return a value as it has come back in each of its roles."""
    topic, seen = raftstate.Topic("message", hint), {}

    def relay(job, data):
        seen["data"] = data
        seen[f"step in try {job.tries}"] = job.step("step", annotated(lambda: value, hint))
        if job.tries == 1:
            raise ConnectionError("so that the step's result is read from the store")
        seen["message"] = job.receive(topic)
        return value

    definition = raftstate.job(name=name, retries=1, wait=0)(annotated(relay, hint))
    job = store.queue(definition).add(value)
    job.send(topic, value)
    with store.worker(definition):
        seen["result"] = job.result(60)
    return seen


@pytest.mark.parametrize(
    "count", [pytest.param(20, marks=pytest.mark.gate), pytest.param(1_000, marks=pytest.mark.prove)]
)
@pytest.mark.timeout(900)
def test_values_come_back_equal_as_data_step_results_messages_and_results(url, count):
    numbers = itertools.count()

    @settings(
        max_examples=count,
        derandomize=True,
        deadline=None,
        database=None,
        suppress_health_check=[*HealthCheck],
    )
    @given(annotated_values())
    def check(drawn):
        hint, value = drawn
        seen = pass_through_a_job(store, f"relay {next(numbers)}", hint, value)
        roles = "data", "step in try 1", "step in try 2", "message", "result"
        assert seen == dict.fromkeys(roles, value)
        assert [classes_of(each) for each in seen.values()] == [classes_of(value)] * len(roles)

    with raftstate.connect(url, timeout=60) as store:
        check()
