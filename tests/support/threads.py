"""A thread of LangGraph for tests that run without LangGraph.

tests/integrations/langgraph/test_inspection.py checks the same reader against real graphs.
"""

from __future__ import annotations

import asyncio
import time
from typing import Any
from uuid import UUID, uuid4

import msgspec

from raftstate import AsyncClient, connect_async
from raftstate.integrations.langgraph.rows import (
    Content,
    Namespace,
    TaskWrites,
    Write,
    write_checkpoint,
    write_row,
)
from raftstate.models.base.chain import Link, checksum, pack
from raftstate.models.maintenance.langgraph_expiry import ThreadExpiry

_UUID_EPOCH_NS = -12_219_292_800 * 10**9


def store(url: str, thread: str, text: str | None = None) -> None:
    """Call `write` from a thread without an event loop."""

    async def connected() -> None:
        async with connect_async(url, timeout=60) as client:
            await write(client, thread, text)

    asyncio.run(connected())


async def write(client: AsyncClient, thread: str, text: str | None = None) -> None:
    """Store a thread that waits at an interrupt. `text`: in place of each name and each message."""
    call = {"name": "look_up", "args": {"order": 1187}}
    asked = _message("human", text or "Please refund order 1187.")
    calls = _message("ai", text or "I will look it up.", tool_calls=[call])
    found = _message("tool", text or "charged 84.00, listed at 48.00")
    interrupt = _object("langgraph.types", "Interrupt", {"value": {"question": text or "Refund 36 €?"}})
    steps = [
        (text or "agent", {"messages": [asked]}, {"messages": [calls]}),
        ("tools", {"messages": [asked, calls]}, {"messages": [found], text or "refund": 36}),
        (text or "approve", {"messages": [asked, calls, found], text or "refund": 36}, None),
    ]
    place, parent = Namespace(thread, ""), None
    for step, (node, values, changes) in enumerate(steps):
        id = _new_id()
        trees = {name: _leaf(value) for name, value in (values | {f"branch:to:{node}": None}).items()}
        state = msgspec.msgpack.encode(Content(_leaf({"ts": 0}), _leaf({"step": step}), trees))
        packed = await pack(state, None)
        link = Link(id, thread, parent, None, packed.position, len(state), checksum(state), packed.payload)
        writes = [
            Write(number, name, _leaf(value)) for number, (name, value) in enumerate((changes or {}).items())
        ]
        task = TaskWrites(
            f"~__pregel_pull, {node}", tuple(writes or [Write(-3, "__interrupt__", _leaf([interrupt]))])
        )
        await client.put(place.checkpoint_key(id), write_checkpoint(link))
        await client.put(place.write_key(id, str(uuid4())), write_row(task, "writes"))
        await client.put(place.head_key(), id.encode())
        parent = id
    await ThreadExpiry(client, thread).update_entry(None)


def _new_id() -> str:
    """Return a UUID of version 6."""
    ticks = (time.time_ns() - _UUID_EPOCH_NS) // 100
    return str(UUID(int=(ticks >> 12 << 16 | 0x6000 | ticks & 0xFFF) << 64 | uuid4().int & (1 << 64) - 1))


def _leaf(value: Any) -> bytes:
    return b"\x00" + msgspec.msgpack.encode(value)


def _object(module: str, name: str, fields: dict[str, Any]) -> msgspec.msgpack.Ext:
    return msgspec.msgpack.Ext(5, msgspec.msgpack.encode([module, name, fields]))


def _message(kind: str, text: str, **more: Any) -> msgspec.msgpack.Ext:
    return _object("langchain_core.messages", "Message", {"type": kind, "content": text, **more})
