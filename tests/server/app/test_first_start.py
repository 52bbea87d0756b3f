"""Starts with an empty directory."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

import pytest

from raftstate.config.settings import NodeSettings
from raftstate.server.app.startup import join_or_found
from raftstate.server.app.stores import Stores, is_waiting, make_data
from raftstate.server.node.members.founding import begin, read_founding
from raftstate.server.node.startup import LogLostError
from raftstate.server.storage import replacement
from raftstate.server.storage.directory import DataDirectory
from raftstate.server.storage.files import durable_write
from raftstate.supervisor import free_ports
from tests.server.app.settings import opened, settings_in
from tests.support.waiting import until_async


def let_in(settings: NodeSettings, directory: DataDirectory) -> None:
    replacement.begin(directory, directory.identity.incarnation + 1)
    replacement.finish(directory, lambda path: make_data(settings, path))


@pytest.mark.case(87)
def test_a_member_of_several_has_no_log_until_it_has_its_place(tmp_path: Path) -> None:
    settings = settings_in(tmp_path, 3)
    for _ in range(2):  # a restart changes nothing
        with opened(settings) as directory:
            assert is_waiting(directory)
            assert not (directory.path / "log").exists()
            with pytest.raises(LogLostError):
                Stores(settings, directory)
    with opened(settings) as directory:
        replacement.begin_first(directory)
        replacement.finish(directory, lambda path: make_data(settings, path))
        assert not is_waiting(directory)
    stores = Stores(settings)
    assert [member.name for member in stores.machine.members] == ["n1", "n2", "n3"]
    stores.close()


@pytest.mark.case(89)
def test_a_joining_member_has_no_log_until_it_is_admitted(
    tmp_path: Path,
) -> None:
    settings = settings_in(tmp_path, 3, join=True)
    with opened(settings) as directory:
        assert is_waiting(directory)
        let_in(settings, directory)
        assert not is_waiting(directory)
        assert directory.identity.incarnation == 2
    stores = Stores(settings)
    assert stores.machine.members == []
    stores.close()


def test_a_cluster_of_one_starts_at_once(tmp_path: Path) -> None:
    with opened(settings_in(tmp_path, 1)) as directory:
        assert not is_waiting(directory)
    stores = Stores(settings_in(tmp_path, 1))
    assert [member.name for member in stores.machine.members] == ["n1"]
    stores.close()


@pytest.mark.case(88)
@pytest.mark.parametrize("members", [1, 3])
def test_a_founder_that_is_admitted_again_does_not_decide_who_the_members_are(
    tmp_path: Path, members: int
) -> None:
    settings = settings_in(tmp_path, members)
    with opened(settings) as directory:
        if is_waiting(directory):
            replacement.begin_first(directory)
            replacement.finish(directory, lambda path: make_data(settings, path))
        durable_write(directory.path / "log" / "data.mdb", b"damaged beyond repair")
        let_in(settings, directory)
    stores = Stores(settings)
    assert stores.machine.members == []
    stores.close()


# -- several nodes


def on_loopback(folder: Path, number: int, ports: list[int]) -> NodeSettings:
    """Return the settings of one of three nodes. `ports` has the ports for peers, and then those for
    probes."""
    settings = settings_in(folder / f"n{number}", 3, name=f"n{number}")
    return settings.model_copy(
        update={
            "listen_peer": f"127.0.0.1:{ports[number - 1]}",
            "advertise_peer": f"127.0.0.1:{ports[number - 1]}",
            "listen_metrics": f"127.0.0.1:{ports[number + 2]}",
            "peer_addresses": {f"n{n}": f"127.0.0.1:{ports[n - 1]}" for n in (1, 2, 3) if n != number},
        }
    )


async def probe(port: int, path: str) -> tuple[int, str]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(f"GET {path} HTTP/1.1\r\n\r\n".encode())
    head, _, body = (await reader.read()).decode().partition("\r\n\r\n")
    writer.close()
    await writer.wait_closed()
    return int(head.split()[1]), body


@pytest.mark.case(87)
async def test_two_of_three_members_wait_for_the_last_one_and_answer_probes_meanwhile(tmp_path: Path) -> None:
    ports, stop = free_ports(6), asyncio.Event()
    nodes = [on_loopback(tmp_path, number, ports) for number in (1, 2, 3)]
    with contextlib.ExitStack() as open_directories:
        directories = [open_directories.enter_context(opened(settings)) for settings in nodes]
        starts = [
            asyncio.create_task(join_or_found(settings, directory, (), stop))
            for settings, directory in zip(nodes[:2], directories[:2], strict=True)
        ]
        async with asyncio.timeout(60):
            await until_async(lambda: (read_founding(directories[0].path) or begin(1, [1])).ids)
            assert await probe(ports[3], "/livez") == (200, "ok\n")
            status, text = await probe(ports[3], "/readyz")
            assert (status, "no place in the cluster yet" in text) == (503, True)
            assert [is_waiting(directory) for directory in directories] == [True] * 3
            starts.append(asyncio.create_task(join_or_found(nodes[2], directories[2], (), stop)))
            # In the product, the nodes that are done go on to tell the others what they know.
            done, waiting = await asyncio.wait(starts, return_when=asyncio.FIRST_COMPLETED)
            assert all(start.result() for start in done)
            stop.set()
            await asyncio.gather(*waiting)


@pytest.mark.parametrize("moved", [(2,), (2, 3)], ids=["one", "two, which meet through the third"])
async def test_members_that_moved_before_the_cluster_was_founded_are_found(
    tmp_path: Path, moved: tuple[int, ...]
) -> None:
    ports, stop = free_ports(8), asyncio.Event()
    nodes = [on_loopback(tmp_path, number, ports) for number in (1, 2, 3)]
    # The settings of the other members name the old address.
    members = tuple(
        member.model_copy(update={"peer_address": f"127.0.0.1:{ports[member.id - 1]}"})
        for member in nodes[0].cluster.members
    )
    cluster = nodes[0].cluster.model_copy(update={"members": members})
    nodes = [node.model_copy(update={"cluster": cluster, "peer_addresses": {}}) for node in nodes]
    for number in moved:
        place = f"127.0.0.1:{ports.pop()}"
        nodes[number - 1] = nodes[number - 1].model_copy(
            update={"listen_peer": place, "advertise_peer": place}
        )
    with contextlib.ExitStack() as open_directories:
        directories = [open_directories.enter_context(opened(settings)) for settings in nodes]
        async with asyncio.timeout(60):
            starts = [
                asyncio.create_task(join_or_found(settings, directory, (), stop))
                for settings, directory in zip(nodes, directories, strict=True)
            ]
            done, waiting = await asyncio.wait(starts, return_when=asyncio.FIRST_COMPLETED)
            assert all(start.result() for start in done)
            stop.set()
            await asyncio.gather(*waiting)
