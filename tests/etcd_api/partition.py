"""Cuts a node off from its peers with nftables, in the judge's namespace. Clients still reach it.

All nodes have the same host address, so only a connection's process shows which node has opened it. The rules
let every handshake pass, but data only on connections that are known to be between the other nodes.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.etcd_api import shell
from tests.etcd_api.nodes import Nodes

_RULES = """
table inet partition
flush table inet partition
table inet partition {{
    chain input {{
        type filter hook input priority 0
        tcp dport {victim} drop
        tcp sport {victim} drop
        tcp flags & syn != 0 accept
        tcp dport {peers} tcp sport != {allowed} drop
        tcp sport {peers} tcp dport != {allowed} drop
    }}
}}
"""
_UPDATE_EVERY_S = 0.5


@contextmanager
def cut_off(nodes: Nodes, victim: int) -> Iterator[None]:
    others = {nodes.pid(node) for node in range(len(nodes.endpoints)) if node != victim}
    healed = threading.Event()

    def set_rules() -> None:
        sockets = re.findall(r":(\d+) .*pid=(\d+)", shell.run("ss --tcp --all --numeric --processes"))
        allowed = {int(port) for port, pid in sockets if int(pid) in others}
        # nft writes a set as Python does.
        rules = _RULES.format(victim=nodes.peer_ports[victim], peers=set(nodes.peer_ports), allowed=allowed)
        shell.run(f"nft --file - <<<'{rules}'")

    def allow_new_connections() -> None:
        while not healed.wait(_UPDATE_EVERY_S):
            set_rules()

    set_rules()
    with ThreadPoolExecutor(1) as pool:
        updates = pool.submit(allow_new_connections)
        try:
            yield
        finally:
            healed.set()
            updates.result()
            shell.run("nft delete table inet partition")
