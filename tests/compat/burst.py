"""Makes the folder of a lone node that a burst of transactions has ended for good. Run it with the release:

    python tests/compat/burst.py tests/compat/445a29ab
    RAFTSTATE_CLIENT_MEMORY_BYTES=134217728 python tests/compat/burst.py tests/compat/708c6cac

Each transaction reads a value of 8 MB. 445a29ab put hundreds into one entry, and kept all their answers.
708c6cac did so if they first deleted a small key before that value, and had sessions.
"""

import asyncio
import itertools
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
from raftstate.pb.v1 import kv_pb2, kv_pb2_grpc, session_pb2, session_pb2_grpc
from raftstate.supervisor import LocalCluster

VALUE = bytes(range(250)) * 32_000


def kill_when_large(pid, bytes_max):
    while int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0]) << 10 < bytes_max:
        time.sleep(0.02)
    os.kill(pid, 9)


async def send_at_once(endpoint):
    """Each transaction also makes a revision, so that a reader can count them."""
    request = kv_pb2.TxnRequest(txn={"success": [{"range": {"key": b"model"}}, {"put": {"key": b"count"}}]})
    async with grpc.aio.insecure_channel(endpoint, [("grpc.max_receive_message_length", -1)]) as channel:
        txn = kv_pb2_grpc.KVStub(channel).Txn
        calls = [txn(request, timeout=25) for _ in range(400)]
        print(Counter([(await call.code()).name for call in calls]))


async def pop_at_once(endpoint):
    first = {"range": {"key": b"m", "range_end": b"n", "limit": 1}}
    pop = {"success": [{"delete": {"key": b"m"}}, first, {"put": {"key": b"count"}}]}
    async with grpc.aio.insecure_channel(endpoint, [("grpc.max_receive_message_length", -1)]) as channel:
        register, kv = session_pb2_grpc.SessionStub(channel).Register, kv_pb2_grpc.KVStub(channel)
        sessions = [(await register(session_pb2.RegisterRequest(nonce=1))).session for _ in range(150)]
        for serial in itertools.count(1):  # the first call of a burst may be applied alone
            await kv.Put(kv_pb2.PutRequest(key=b"m"))
            contexts = [{"session": each, "serial": serial, "floor": serial} for each in sessions]
            calls = [kv.Txn(kv_pb2.TxnRequest(txn=pop, context=each), timeout=25) for each in contexts]
            print(codes := Counter([(await call.code()).name for call in calls]))
            if codes["UNAVAILABLE"]:
                return


BURSTS = {"445a29ab": (send_at_once, 1_500_000_000), "708c6cac": (pop_at_once, 512_000_000)}
"""The calls for each release, and the memory at which its node is killed."""


def make(target):
    with tempfile.TemporaryDirectory() as scratch:
        with LocalCluster(Path(scratch) / "burst", nodes=1, port=0) as cluster:
            node = cluster.node(cluster.wait_for_leader())
            with raftstate.connect(cluster.url, timeout=20) as store:
                store.put("model", VALUE)
            send, bytes_max = BURSTS[target.name]
            Thread(target=kill_when_large, args=(node.pid, bytes_max), daemon=True).start()
            asyncio.run(send(node.endpoint))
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
