"""An empty directory that could found a cluster learns that it must not, or that it may do so alone."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftstate.config.settings import NodeSettings
from raftstate.errors import FailedPreconditionError
from raftstate.server.app.startup import join_or_found
from raftstate.server.app.stores import Stores, is_waiting, open_directory
from raftstate.server.node.members.founding import begin, hear, read_founding
from raftstate.server.node.peers.frames import Hello, Reason, Welcome
from raftstate.server.node.peers.messages import Founding, PeerBody, ReplaceReply, ReplaceRequest
from raftstate.server.storage import replacement
from raftstate.server.storage.directory import DataDirectory
from raftstate.supervisor import free_ports
from tests.server.app.settings import opened, settings_in
from tests.server.node.members.fake_peer import HOST, Peer
from tests.support.waiting import until_async


class Founder(Peer):
    """The other member of a cluster of two. It has data, and knows which directory its cluster began with."""

    def __init__(self, settings: NodeSettings, known: Founding, *, replaced: int = 0) -> None:
        super().__init__(2, settings.peer_listener, lambda _incarnation: None)
        self._founding = known
        self._replaced = replaced

    def _admit(self, hello: Hello) -> Welcome:
        if hello.from_incarnation < self._replaced:
            return Welcome("node 1 was replaced", reason=Reason.REPLACED, incarnation=self._replaced)
        return super()._admit(hello)

    def _asked(self, sender: int, body: PeerBody, _answer: object) -> None:
        assert isinstance(body, ReplaceRequest)
        if body.founding is None:
            self.links.send(sender, ReplaceReply(body.incarnation + 1, id=body.id))
        else:
            self.links.send(sender, ReplaceReply(0, id=body.id, founding=self._founding))


@asynccontextmanager
async def waiting(folder: Path) -> AsyncIterator[tuple[NodeSettings, DataDirectory, Founding]]:
    """Yield the settings and the directory of n1 of two members, and what the other member knows once it has
    heard of it."""
    settings = settings_in(folder, 2)
    cluster = settings.cluster.model_copy(update={"cluster_id": 77})
    settings = settings.model_copy(update={"cluster": cluster, "listen_peer": f"{HOST}:{free_ports(1)[0]}"})
    with opened(settings) as directory:
        own = read_founding(directory.path)
        assert own is not None
        yield settings, directory, hear(begin(2, own.members), own)


async def join_beside(settings: NodeSettings, directory: DataDirectory, founder: Founder) -> int:
    """Return the incarnation under which a directory joins."""
    address = f"{HOST}:{await founder.links.start(HOST, 0)}"
    settings = settings.model_copy(update={"peer_addresses": {"n2": address}})
    try:
        async with asyncio.timeout(20):
            assert await join_or_found(settings, directory, (), asyncio.Event())
    finally:
        await founder.links.close()
    return directory.identity.incarnation


@pytest.mark.case(88)
async def test_a_founder_whose_place_was_given_away_never_takes_its_successor_s_incarnation(
    tmp_path: Path,
) -> None:
    """The founder's disk was not mounted when the cluster was founded, so another directory was admitted in
    its place."""
    async with waiting(tmp_path) as (settings, directory, known):
        assert await join_beside(settings, directory, Founder(settings, known, replaced=3)) == 4
    stores = Stores(settings)
    assert stores.machine.members == []
    stores.close()


@pytest.mark.case(88)
async def test_an_empty_directory_founds_no_cluster_once_a_later_member_has_called(
    tmp_path: Path,
) -> None:
    """The other founders were removed, and their services start again with empty directories."""
    async with waiting(tmp_path) as (settings, directory, known):
        added = Peer(3, settings.peer_listener, lambda _incarnation: None)
        asking = asyncio.create_task(join_or_found(settings, directory, (), asyncio.Event()))
        await added.links.start(HOST, 0)
        try:
            await until_async(lambda: read_founding(directory.path) is None)
        finally:
            await added.links.close()
            asking.cancel()
            await asyncio.gather(asking, return_exceptions=True)
        assert await join_beside(settings, directory, Founder(settings, known)) == 2


async def test_a_waiting_member_founds_a_cluster_alone_once_its_settings_name_no_other_member(
    tmp_path: Path,
) -> None:
    with opened(settings_in(tmp_path, 2)) as directory:
        assert is_waiting(directory)
    settings = settings_in(tmp_path, 1)
    with opened(settings) as directory:
        assert await join_or_found(settings, directory, (), asyncio.Event())
    stores = Stores(settings)
    assert [member.name for member in stores.machine.members] == ["n1"]
    stores.close()


def test_a_crash_does_not_change_the_members_with_which_a_cluster_begins(
    tmp_path: Path,
) -> None:
    with opened(settings_in(tmp_path, 3)) as directory:
        replacement.begin_first(directory)  # the node was killed here
    with pytest.raises(FailedPreconditionError, match=r"began with the members \[1, 2, 3\]"):
        open_directory(settings_in(tmp_path, 2))
    with opened(settings_in(tmp_path, 3)) as directory:
        assert not is_waiting(directory)
