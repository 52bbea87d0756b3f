"""Watches on the real state store, with the event loop's clock and a real thread."""

from __future__ import annotations

import asyncio
from pathlib import Path

from raftstate._util.threads import Workers
from raftstate.server.machine.machine import Machine
from raftstate.server.node.clock import LoopClock
from raftstate.server.node.watch.hub import WatchHub
from raftstate.server.node.watch.stream import Watches
from raftstate.server.storage.state.state import StateStore
from tests.server.machine.rig import CLUSTER, MEMBERS, batch, entry, put
from tests.server.node.watch.rig import create, read_until, spec


async def test_watches_of_a_state_on_disk_miss_nothing_while_it_is_written_to(tmp_path: Path) -> None:
    state = StateStore.create(tmp_path, 64 << 20)
    with state.write() as tables:
        Machine.bootstrap(tables, CLUSTER, MEMBERS)
    with state.read() as tables:
        machine = Machine(tables)

    async def confirm(timeout_s: float) -> None:
        """Confirm at once, because this node has applied everything that there is."""

    thread = Workers("raftstate-watch")
    hub = WatchHub(state.read, LoopClock(asyncio.get_running_loop()), thread.run, confirm)

    def write(puts: int) -> None:
        commands = [put(n, b"k%d" % n, b"x" * 100) for n in range(puts)]
        with state.write() as tables:
            machine.apply(tables, [entry(machine.applied_index + 1, batch(*commands))])
        hub.applied(machine.new_changes)

    for _ in range(10):
        write(250)
    early, late = Watches(hub), Watches(hub)
    await create(early, spec(1, b"k", prefix=True, start=2))
    await create(late, spec(1, b"k", prefix=True))
    last = machine.revision + 20 * 10
    reading = [asyncio.ensure_future(read_until(stream, 1, last)) for stream in (early, late)]
    for _ in range(20):
        write(10)
        await asyncio.sleep(0.001)
    got_early, got_late = await asyncio.gather(*reading)
    assert got_early == list(range(2, last + 1))
    assert got_late == list(range(2_502, last + 1))
    hub.close()
    thread.shutdown()
    state.close(clean=False)
