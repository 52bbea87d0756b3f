"""The models other than jobs. Half of the things are deleted, and the others expire."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress

from chaos.years.activities import Activity
from chaos.years.small import KEEP_S
from chaos.years.world import World


def owner_of(world: World, n: int) -> str:
    """Return an owner for a thing. On an encrypted store, she is forgotten after the round."""
    owner = f"owner {n // 2}"
    if "owners" in world.shared:
        world.shared["owners"].add(owner)
    return owner


async def forget_owners(world: World) -> None:
    """Forget each round's owners, whose keys would rightly stay."""
    owners = world.shared["owners"] = set[str]()

    async def forget() -> None:
        await asyncio.gather(*(world.client.forget(owner, sweep=False) for owner in owners))
        owners.clear()

    world.cleanups.append(forget)


def _keep(n: int) -> int | None:
    return KEEP_S if n % 2 else None


async def conversations(world: World, n: int) -> None:
    """Ask and answer in a chat. Summarize, fork and follow those that are deleted."""
    chat = world.client.conversation(f"chat {n}", owner=owner_of(world, n), title="Hello", keep=_keep(n))
    await chat.append({"role": "user", "content": "Hello?"}, id="question", pending=True)
    async with chat.answer("question") as answer:
        await answer.write("Hello!")
    if _keep(n) is None:
        await chat.summarize("Greetings.", upto="question")
        await chat.fork(f"fork {n}", after="question")
        async for _ in chat.follow():
            break
        await chat.delete(forks=True)


async def workflows(world: World, n: int) -> None:
    """Run a workflow with a step and a checkpoint."""
    workflow = world.client.workflow(f"workflow {n}", owner=owner_of(world, n), keep=_keep(n))
    async with workflow.claim() as run:
        await run.step("step", asyncio.sleep, 0)
        await run.checkpoint({"n": n}, tag="done")
    if _keep(n) is None:
        await workflow.delete()


async def agents(world: World, n: int) -> None:
    """Send an event to an agent."""
    states = {"idle": {"go": "busy"}, "busy": {}}
    agent = world.client.agent(f"agent {n}", states=states, owner=owner_of(world, n), keep=_keep(n))
    await agent.send("go", {"n": n}, id=f"event {n}")
    if _keep(n) is None:
        await agent.delete()


async def memories(world: World, n: int) -> None:
    """Remember something, and search for it."""
    memory = world.client.memory(owner_of(world, 2 * n), keep=_keep(n))
    await memory.add(f"likes {n}")
    await memory.search("likes")
    if _keep(n) is None:
        await memory.delete()


async def web_sessions(world: World, n: int) -> None:
    """Begin a session, log in, and sometimes log out."""
    async with world.client.session(None, keep=KEEP_S) as session:
        session["cart"] = [n]
    async with world.client.session(session.id, keep=KEEP_S) as again:
        again.log_in(owner_of(world, n))
    if _keep(n) is None:
        await again.end()


async def files(world: World, n: int) -> None:
    """Write a file."""
    async with world.client.file(f"file {n}", "w", keep=_keep(n)) as file:
        await file.write("text")
    if _keep(n) is None:
        await world.client.delete_file(f"file {n}")


async def end_lasting_things(world: World) -> None:
    """Delete the lasting things after the last round."""
    world.endings += [world.client.workflow("same").delete, lambda: world.client.delete_file("same")]


async def lasting_things(world: World, n: int) -> None:
    """Write the same workflow, file and chat again, so that they keep their size. Two steps always fail."""
    client = world.client
    async with client.workflow("same").claim() as run:
        for name in ("charge", "ship"):
            with suppress(ValueError):
                await run.step(name, int, "no number")
        await run.checkpoint({"n": n, "data": os.urandom(5_000)})
    await client.workflow("same").prune(keep=1)
    async with client.file("same", "wb") as file:
        await file.write(os.urandom(5_000))
    await client.conversation("same").append("Hello?")
    await client.conversation("same").delete()


ALL = (
    *(
        Activity(each, times=0.5)
        for each in (conversations, workflows, agents, memories, web_sessions, files)
    ),
    Activity(lasting_things, times=0.125, at_once=1, prepare=(end_lasting_things,)),
)
