"""Makes the folder of a lone node that a burst of transactions has ended for good. Run it with 445a29ab:

    python tests/compat/burst.py tests/compat/445a29ab

Each transaction reads a value of 8 MB. That release put hundreds into one entry, and kept all their answers.
"""

import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from threading import Thread

import grpc

import raftstate
from raftstate.pb.v1 import kv_pb2, kv_pb2_grpc
from raftstate.supervisor import LocalCluster

VALUE = bytes(range(250)) * 32_000
KILLED_AT_BYTES = 1_500_000_000


def kill_when_large(pid):
    while (
        int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0]) << 10 < KILLED_AT_BYTES
    ):
        time.sleep(0.02)
    os.kill(pid, 9)


async def send_at_once(endpoint):
    """Each transaction also makes a revision, so that a reader can count them."""
    request = kv_pb2.TxnRequest(txn={"success": [{"range": {"key": b"model"}}, {"put": {"key": b"count"}}]})
    async with grpc.aio.insecure_channel(endpoint, [("grpc.max_receive_message_length", -1)]) as channel:
        txn = kv_pb2_grpc.KVStub(channel).Txn
        calls = [txn(request, timeout=25) for _ in range(400)]
        print(Counter([(await call.code()).name for call in calls]))


def make(target):
    with tempfile.TemporaryDirectory() as scratch:
        with LocalCluster(Path(scratch) / "burst", nodes=1, port=0) as cluster:
            node = cluster.node(cluster.wait_for_leader())
            with raftstate.connect(cluster.url, timeout=20) as store:
                store.put("model", VALUE)
            Thread(target=kill_when_large, args=(node.pid,), daemon=True).start()
            asyncio.run(send_at_once(node.endpoint))
        node.log.unlink()
        archive = [
            "tar",
            "--sparse",
            "--owner=0",
            "--group=0",
            "--numeric-owner",
            "--exclude=host-*",
            "-I",
            "xz -9e",
        ]
        subprocess.run([*archive, "-C", scratch, "-cf", target / "burst.tar.xz", "burst"], check=True)


if __name__ == "__main__":
    make(Path(sys.argv[1]).absolute())
