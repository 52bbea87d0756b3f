"""Compares `run_agent` with a framework alone, one feature at a time, over HTTP.

Both sides play two turns of one chat, and answer each approval. The job is replayed after each step, and
once more after the run has ended, however it ends. A feature behaves alike, or the manual's list of
differences names it.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import raftstate
from raftstate.testing import JobDriver
from tests.integrations.dialogues.provider import Provider

PROMPTS = "First.", "Second."
_MANUAL = Path(__file__).parents[3] / "docs/reference/agent-rules.md"


class Feature(NamedTuple):
    """One feature of a framework.

    Attributes:
        build: gets a model and a list for effects. Returns an agent, or that and the options of its runs.
        answers: those of the `Provider`.
        members: those of the run's context that it tries.
        differs: which of "requests", "effects" and "outcomes" differ. The last has output, usage and errors.
        listed: the name under which the manual lists that difference.
        approves: the answer to each approval.
    """

    build: Callable
    answers: tuple
    members: tuple[str, ...]
    differs: set[str]
    listed: str
    approves: bool


class Features(dict):
    def add(self, *answers, members="", differs="", listed="", approves=True):
        def add(build):
            self[build.__name__] = Feature(
                build, answers, tuple(members.split()), set(differs.split()), listed, approves
            )
            return build

        return add

    def check_members(self, members):
        """Require that a feature tries each public member, or that the manual lists it."""
        tried = {member for each in self.values() for member in each.members}
        listed = {each.removeprefix("ctx.") for each in listed_differences() if each.startswith("ctx.")}
        public = {each for each in members if not each.startswith("_")}
        assert sorted(public - tried - listed) == []
        assert sorted(tried - public) == []


def listed_differences():
    """Return the names in the first column of the manual's list."""
    section = _MANUAL.read_text().partition("## Differences")[2]
    cells = re.findall(r"^\|(.*?)\|", section, re.MULTILINE)
    return {name for each in cells for name in re.findall(r"`(.*?)`", each)}


async def outcome_of(run):
    """Await a turn, and return what it gives, or its error."""
    try:
        return await run
    except Exception as error:  # noqa: BLE001 - errors are compared, too
        # Pydantic AI adds a dump of a filtered answer, whose times differ from run to run.
        is_filtered = type(error).__name__ == "ContentFilterError"
        return type(error).__name__, error.message if is_filtered else str(error)


def job_for(turn, **options):
    """Return a job that awaits `turn(job, prompt, chat)`, and keeps its last outcome in `outcomes`."""

    @raftstate.job(name="reply", **{"retries": 0, "wait": 0} | options)
    async def reply(job: raftstate.AsyncJobContext, prompt: str) -> None:
        reply.outcomes[prompt] = await turn(job, prompt, job.store.conversation("chat"))

    reply.outcomes = {}
    return reply


async def play(store, reply, prompt, approves=True):
    """Run a turn to its end, with a replay after each step. Return its job."""
    job = await store.queue(reply).add(prompt)
    while True:
        await JobDriver(replay=True).run_async(store, reply)
        await job.refresh()
        if not job.waiting_for:
            return job
        for each in job.waiting_for:
            await job.send(each.topic, approves)


async def warnings_of(job):
    return [each.message for each in await job.logs() if each.level == "warning"]


async def compare(store, feature, model_of, alone, in_job):
    """Require that the two sides differ exactly as the feature says.

    Args:
        store: for the jobs.
        feature: a `Feature`.
        model_of: gets a client, and returns the framework's model.
        alone: gets the agent, its options and `approves`, and returns the outcome of each of `PROMPTS`.
        in_job: gets the agent, its options, the job, a prompt and the chat, and returns the outcome.
    """

    def build():
        effects = []
        built = feature.build(model_of(provider.client), effects)
        return effects, *(built if isinstance(built, tuple) else (built, {}))

    ends = {each: [] for each in PROMPTS}

    async def turn(job, prompt, chat):
        ends[prompt].append(await outcome_of(in_job(agent, options, job, prompt, chat)))
        await job.sleep("after the run", 60)

    with Provider(*feature.answers) as provider:
        effects, agent, options = build()
        outcomes = await alone(agent, options, feature.approves)
        plain = {"outcomes": outcomes, "effects": effects, "requests": provider.requests}
        assert provider.given >= len(feature.answers), plain["outcomes"]

        provider.restart(feature.answers)
        effects, agent, options = build()
        reply = job_for(turn)
        jobs = [await play(store, reply, each, feature.approves) for each in PROMPTS]
        outcomes = [job.error or ends[it][-1] for job, it in zip(jobs, PROMPTS, strict=True)]
        ours = {"outcomes": outcomes, "effects": effects, "requests": provider.requests}
    if "outcomes" not in feature.differs:
        assert all(end == each[0] for each in ends.values() for end in each), f"a replay differs: {ends}"
    for aspect in plain:
        if aspect in feature.differs:
            assert ours[aspect] != plain[aspect], f"the {aspect} no longer differ"
        else:
            assert ours[aspect] == plain[aspect], aspect
    assert feature.listed in listed_differences() if feature.differs else not feature.listed
