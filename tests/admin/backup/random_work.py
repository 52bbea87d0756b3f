"""Random work with the models, and what programs see of it."""

from __future__ import annotations

import asyncio
import json
import random
from contextlib import suppress
from pathlib import Path
from typing import Any

import raftstate
from raftstate.models.objects.registry import Objects
from raftstate.testing import JobDriver
from tests.support.commands import Run

OWNERS = {"a": "ann", "b": "bob", "c": None}


class Site:
    """A store and its backup."""

    def __init__(self, folder: Path, run: Run, url: str = "") -> None:
        self.url, self.backup, self.run = url or f"embedded:{folder / 'state'}", folder / "backup", run
        self.store = raftstate.connect(self.url, timeout=60)

    def back_up(self) -> None:
        assert self.run("backup", self.backup, "--url", self.url, "--timeout", 60).code == 0

    def restore(self, *options: str, code: int = 0) -> dict[str, Any]:
        done = self.run("restore", self.backup, "--into", self.url, "--json", "--timeout", 60, *options)
        assert done.code == code, done.err
        return json.loads(done.out)

    def said(self, name: str) -> list[Any]:
        return [each.content for each in self.store.conversation(name).messages()]

    def rows(self) -> dict[bytes, bytes]:
        return {row.key: row.value for row in self.store.scan() if b"index\0" not in row.key}

    def repair(self) -> list[str]:
        async def repair() -> list[str]:
            async with raftstate.connect_async(self.url, timeout=60) as client:
                broken = await Objects(client).broken()
                await Objects(client).repair_lists()
                return sorted(map(str, broken))

        return asyncio.run(repair())

    def run_jobs(self) -> list[str]:
        ran = []
        JobDriver().run({self.store.queue("q"): lambda job: ran.append(job.id)})
        return ran


def work(site: Site, draw: random.Random, steps: int) -> set[str]:
    """Return the names of the jobs that have run."""
    finished = set[str]()
    store, queue = site.store, site.store.queue("q")
    for _ in range(steps):
        name, text, deletes = draw.choice("abc"), f"t{draw.getrandbits(40)}", draw.random() < 0.3
        owner = OWNERS[name]
        match draw.choice(
            ["job", "job", "job", "end", "chat", "chat", "agent", "file", "memory", "workflow"]
        ):
            case "job":
                queue.add(
                    text * draw.choice([1, 200]), id=text, group=draw.choice([name, name, None]), owner=owner
                )
            case "end" if deletes:
                finished.update(f"job:q:{id}" for id in site.run_jobs())
            case "end":
                for id in sorted(each.id for each in queue.jobs()):
                    if draw.random() < 0.4:
                        queue.job(id).delete()
            case "chat" if deletes:
                store.conversation(name).delete()
            case "chat":
                chat = store.conversation(name, owner=owner)
                question = next((each.id for each in chat.pending()), None)
                chat.append(text, pending=question is None, answers=question)
            case "agent" if deletes:
                store.agent(name).delete()
            case "agent":
                store.agent(name, states={"on": {"go": "on"}}, owner=owner).send("go", {"text": text})
            case "file" if deletes:
                with suppress(FileNotFoundError):
                    store.delete_file(name)
            case "file":
                with store.file(name, draw.choice("wa"), owner=owner) as file:
                    file.write(text)
            case "memory" if deletes:
                store.memory(owner or "ann").delete()
            case "memory":
                store.memory(owner or "ann").add(text)
            case "workflow" if deletes:
                store.workflow(name).delete()
            case "workflow":
                with store.workflow(name, owner=owner).claim(ttl=600) as flow:
                    flow.step(text, str, text)
                    flow.checkpoint(text, events=[{"type": text}])
    return finished


def seen(site: Site) -> dict[str, tuple[Any, ...]]:
    """Return the owner and the content of each object that the public lists name."""
    store, found = site.store, dict[str, tuple[Any, ...]]()
    for job in store.queue("q").jobs():
        found[f"job:q:{job.id}"] = job.owner, job.status, job.data
    for name in store.conversations():
        pending = [each.content for each in store.conversation(name).pending()]
        found[f"conversation:{name}"] = OWNERS.get(name), site.said(name), pending
    for agent in store.agents():
        found[f"agent:{agent.name}"] = OWNERS.get(agent.name), [each.sent for each in agent.history()]
    for info in store.files():
        with store.file(info.name, "rb") as file:
            found[f"file:{info.name}"] = info.owner, file.read()
    for name in store.workflows():
        flow = store.workflow(name)
        history = [each.name for each in flow.steps()], [each.type for each in flow.events.list()]
        found[f"workflow:{name}"] = OWNERS.get(name), flow.restore().state, history
    for name, owner in (("a", "ann"), ("b", "bob")):
        if texts := [each.text for each in store.memory(owner).recent()]:
            found[f"memory:{owner}"] = owner, texts
        assert len([*store.recent_conversations(owner)]) == (f"conversation:{name}" in found)
        assert len([*store.workflows(owner=owner)]) == (f"workflow:{name}" in found)
    return found
