"""A node's sender in the simulated network: messages arrive late, out of order or never."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any

import msgspec

from raftstate.server.node.peers.messages import PeerBody
from raftstate.server.raft.types import Message, MessageType

if TYPE_CHECKING:
    from chaos.sim.world.cluster import SimNode

_encode = msgspec.msgpack.Encoder().encode


@cache
def _decoder(body: type) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(body)


class Sender:
    def __init__(self, node: SimNode, epoch: int) -> None:
        self._node, self._epoch = node, epoch

    def send(self, to: int, body: PeerBody) -> bool:
        cluster, sender = self._node.cluster, self._node.id
        receiver = cluster.nodes.get(to)
        if receiver is None or not receiver.alive or not self._node.alive:
            return False
        if cluster.on_send is not None:
            cluster.on_send(self._node, to, body)
        sent = _encode(body)
        decode = _decoder(type(body)).decode
        epoch = self._epoch
        if cluster.tamper is not None:
            delays = cluster.tamper(sender, to, body)
        else:
            is_bulk = type(body) is not Message or body.type is MessageType.APP
            delays = [cluster.delay_in_order_s((sender, to, is_bulk))]

        def arrive() -> None:
            # When a node dies, its peers see a reset. After that, none of its messages arrive.
            if self._node.epoch == epoch:
                cluster.deliver(sender, to, decode(sent))

        for delay_s in delays:
            cluster.time.call_later(delay_s + cluster.distance_s(sender, to), arrive)
        return True
