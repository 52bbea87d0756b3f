"""The gRPC contract as other programs use it: the .proto files, grpcio-tools and grpcio."""

from __future__ import annotations

import json
from pathlib import Path

from raftstate.server.rpc.server import RpcServer
from tests.server.rpc.fake_node import FakeNode
from tests.system.wire.stubs import PROGRAM, generate, run


async def test_a_program_with_grpcio_and_the_proto_files_can_use_every_service(tmp_path: Path) -> None:
    await generate(tmp_path)
    server = RpcServer(FakeNode(), host="127.0.0.1", port=0)
    await server.start()
    try:
        address = f"127.0.0.1:{server.port}"
        seen = json.loads(await run(str(PROGRAM), address, stubs=tmp_path))
    finally:
        await server.stop(0)
    assert seen == {
        "seen": {
            address: {
                "single": {"value": "one", "read_what_was_written": True, "deleted": 1},
                "pipeline": {
                    "serials": [1, 1, 2, 2, 3, 4],
                    "distinct_answers": 4,
                    "all_done": True,
                    "versions": [1, 1, 1, 1],
                },
                "claim": {
                    "succeeded": [True, False],
                    "holder": "first",
                    "keys_of_the_lease": True,
                    "deleted_with_the_lease": 1,
                    "is_there_now": False,
                    "was_there_then": "first",
                },
                "watch": {
                    "created": 1,
                    "kinds": ["KIND_PUT", "KIND_PUT", "KIND_DELETE"],
                    "values": ["1", "2", ""],
                    "previous": ["", "1", "2"],
                    "canceled": [1],
                    "and_nothing_else": True,
                },
            }
        },
        "modules": ["raftstate"],
    }
