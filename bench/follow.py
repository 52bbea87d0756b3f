"""Measures how soon the readers of a conversation see a message, on three idle nodes.

The time runs from the moment when `append` returns until the last reader has the message. Writer and readers
have a client each, in one process. With a killed leader it runs from the kill, and includes the election and
the write.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from pathlib import Path
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from bench.load import percentile
from raftstate import AsyncClient, connect_async
from raftstate.models import AsyncFollower
from raftstate.supervisor import LocalCluster

HELP = "measure how soon readers that follow a conversation see a message"
READERS = (1, 1_000)
PARTS, PART_S = 2_000, 0.002


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this measurement."""
    parser.add_argument("--messages", type=int, default=100, help="messages for each number of readers")
    parser.add_argument("--kills", type=int, default=5, help="how often to kill the leader")


def run(args: argparse.Namespace) -> dict[str, Any]:
    """Measure, and return the figures."""
    with (
        tempfile.TemporaryDirectory(prefix="raftstate-bench-") as folder,
        LocalCluster(Path(folder), nodes=3, port=0) as cluster,
    ):
        cluster.wait_for_leader()
        return asyncio.run(_measure(cluster, args))


async def _measure(cluster: LocalCluster, args: argparse.Namespace) -> dict[str, Any]:
    async with connect_async(cluster.url, timeout=60) as writer, connect_async(cluster.url) as reader:
        readers = {str(count): await _idle(writer, reader, count, args.messages) for count in READERS}
        answer = await _answer(writer)
        return {
            "readers": readers,
            "answer": answer,
            "killed": await _killed(cluster, writer, reader, args.kills),
        }


async def _seen_at(followers: list[AsyncFollower]) -> float:
    await asyncio.gather(*(follower.next(60) for follower in followers))
    return time.perf_counter()


async def _idle(writer: AsyncClient, reader: AsyncClient, count: int, messages: int) -> dict[str, float]:
    chat, times = writer.conversation(f"{count} readers"), []
    followers = [reader.conversation(chat.name).follow() for _ in range(count)]
    for number in range(messages + 1):
        seen = asyncio.create_task(_seen_at(followers))
        await asyncio.sleep(0.05 if number else 1)  # the readers begin to wait
        await chat.append({"role": "user", "content": f"message {number}"})
        start = time.perf_counter()
        times.append(max(0.0, await seen - start) * 1_000)
    watches = sum(node.watches for node in await reader.status())
    for follower in followers:
        await follower.close()
    return _figures(times[1:]) | {"watches": watches}


async def _answer(writer: AsyncClient) -> dict[str, float]:
    chat = writer.conversation("answer")
    await chat.append("why?", id="q", pending=True)
    before, start = (await writer.range("a", "b")).revision, time.perf_counter()
    async with chat.answer("q") as answer:
        for _ in range(PARTS):
            await answer.write("word ")
            await asyncio.sleep(PART_S)
    seconds = time.perf_counter() - start
    commits = (await writer.range("a", "b")).revision - before
    return {"parts": PARTS, "seconds": seconds, "commits": commits, "messages": await chat.length() - 1}


async def _killed(
    cluster: LocalCluster, writer: AsyncClient, reader: AsyncClient, kills: int
) -> dict[str, float]:
    chat, followers, times = writer.conversation("killed"), [reader.conversation("killed").follow()], []
    for number in range(kills):
        seen = asyncio.create_task(_seen_at(followers))
        leader = await asyncio.to_thread(cluster.wait_for_leader)
        await asyncio.sleep(2)  # the node that was killed last catches up
        start = time.perf_counter()
        await asyncio.to_thread(cluster.kill, leader)
        await chat.append(number)
        times.append((await seen - start) * 1_000)
        await asyncio.to_thread(cluster.restart, leader)
    return _figures(times)


def _figures(times_ms: list[float]) -> dict[str, float]:
    return {"p50_ms": percentile(sorted(times_ms), 0.5), "max_ms": max(times_ms)}


def print_figures(console: Console, args: argparse.Namespace, figures: dict[str, Any]) -> None:
    """Print the figures as a table."""
    table = Table("until a message is seen", "p50, ms", "longest, ms", "watches", box=SIMPLE_HEAD)
    rows = {f"{count} readers": each for count, each in figures["readers"].items()}
    for name, each in (rows | {"from the leader's kill": figures["killed"]}).items():
        table.add_row(name, f"{each['p50_ms']:.1f}", f"{each['max_ms']:.1f}", str(each.get("watches", "")))
    console.print(table)
    told = (
        "An answer of {parts:,} parts in {seconds:.1f} s took {commits} commits, and left {messages} message."
    )
    console.print(told.format(**figures["answer"]))
