"""434de23a and this code share an agent's jobs and its chat. `test_lasting_waits` has both frameworks."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

import raftstate
from chaos.live.released import released_command
from raftstate.errors import FailedPreconditionError
from raftstate.testing import JobDriver

pytest.importorskip("pydantic_ai", reason="needs the package pydantic_ai; see docs/development.md")

from tests.compat import agent_jobs

pytestmark = [pytest.mark.gate, pytest.mark.processes, pytest.mark.sqlite]


def test_a_parked_job_repeats_no_request_or_tool_and_the_release_reads_a_shortened_chat(tmp_path):
    try:
        env, path, python, *_ = released_command(tmp_path / "434de23a", "434de23a")
    except FailedPreconditionError as error:
        pytest.skip(error.message)  # a copy without the git history
    url = f"sqlite:///{tmp_path}/state.db"

    def released(prompt):
        program = [python, "-P", "-c", "from tests.compat import agent_jobs; agent_jobs.main()", url, prompt]
        command = [env, f"{path}:{Path(__file__).parents[2]}", *program]
        source, effects = json.loads(subprocess.run(command, check=True, capture_output=True).stdout)
        assert "434de23a" in source
        return effects

    assert released("pay") == ["model 1 has pay", "look", "model 2 has pay"]
    reply = agent_jobs.definition(history="framework")
    agent_jobs.effects.clear()
    with raftstate.connect(url, timeout=60, keys=False) as store:
        job = store.queue(reply).job("pay")
        for call in ("call_1", "call_2"):
            job.send(f"approve pay {call}", True)
            JobDriver(replay=True).run(store, reply, skip=0)
        assert job.result(0) == "Done."
        assert agent_jobs.effects == ["pay", "model 3 has pay", "pay", "model 4 has pay"]
        assert {each.kind for each in job.timeline()}.isdisjoint({"held", "warning"})

        for prompt in ("forget", "next"):
            store.queue(reply).add(prompt)
            JobDriver().run(store, reply, skip=0)
    assert agent_jobs.effects[-1] == "model 1 has forget next"
    assert released("last") == ["model 1 has pay forget next last"]
