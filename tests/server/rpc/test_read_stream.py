"""The stream of reads: each gets an answer, whatever happens to the others."""

from __future__ import annotations

import asyncio

import grpc
import pytest

from raftstate.errors import NoLeaderError
from raftstate.pb.v1 import common_pb2, kv_pb2
from raftstate.server.node.service import ReadConsistency
from raftstate.server.rpc.loop_budget import LoopBudget
from raftstate.server.rpc.methods import methods_of
from tests.server.rpc.conftest import Served
from tests.server.rpc.fake_node import FakeNode

BOUNDED = common_pb2.CONSISTENCY_BOUNDED


def get(serial: int, key: bytes = b"k", **fields: object) -> kv_pb2.ReadCommand:
    return kv_pb2.ReadCommand(serial=serial, get=kv_pb2.GetRequest(key=key, **fields))


async def exchange(
    stream: grpc.aio.StreamStreamCall, *reads: kv_pb2.ReadCommand
) -> dict[int, kv_pb2.ReadAnswer]:
    """Send a batch, and return all answers by serial."""
    await stream.write(kv_pb2.ReadBatch(reads=reads))
    answers: dict[int, kv_pb2.ReadAnswer] = {}
    while len(answers) < len(reads):
        answers |= {answer.serial: answer for answer in (await stream.read()).answers}
    return answers


async def test_each_read_gets_the_same_answer_as_its_unary_call(served: Served) -> None:
    await served.kv.Put(kv_pb2.PutRequest(key=b"k", value=b"1"))
    await served.kv.Put(kv_pb2.PutRequest(key=b"k", value=b"2"))
    served.node.staleness_bound_us = 5
    reads = [
        get(1),
        get(2, b"absent"),
        get(3, revision=2),
        get(4, consistency=BOUNDED),
        kv_pb2.ReadCommand(serial=5, range=kv_pb2.RangeRequest(key=b"a", range_end=b"z")),
    ]
    answers = await exchange(served.kv.Read(), *reads)
    for read in reads[:-1]:
        assert answers[read.serial].get == await served.kv.Get(read.get)
    assert answers[5].range == await served.kv.Range(reads[-1].range)


async def test_an_invalid_read_gets_an_error_and_does_not_affect_the_others(served: Served) -> None:
    await served.kv.Put(kv_pb2.PutRequest(key=b"k", value=b"1"))
    answers = await exchange(
        served.kv.Read(),
        get(1, b""),
        get(2),
        get(3, revision=99),
        kv_pb2.ReadCommand(serial=4),
        get(5, consistency=77),
    )
    assert answers[2].get.kv.value == b"1"
    codes = {serial: answers[serial].error.code for serial in (1, 3, 4, 5)}
    invalid = common_pb2.ERROR_CODE_INVALID
    assert codes == {1: invalid, 3: common_pb2.ERROR_CODE_OUT_OF_RANGE, 4: invalid, 5: invalid}


async def test_reads_with_the_same_options_share_a_transaction_and_its_refusal(served: Served) -> None:
    async def refuse(consistency: ReadConsistency, _: int) -> None:
        if consistency is ReadConsistency.LINEARIZABLE:
            raise NoLeaderError("told")

    served.node.on_read = refuse
    stream = served.kv.Read()
    answers = await exchange(stream, get(1), get(2, min_applied_index=1), get(3, consistency=BOUNDED))
    assert [answers[serial].error.message for serial in (1, 2)] == ["told", "told"]
    assert answers[3].HasField("get")
    assert served.node.min_applied == [1, 0]
    served.node.on_read = None
    assert (await exchange(stream, get(4)))[4].HasField("get")


@pytest.mark.gate
async def test_large_values_are_split_into_several_messages(served: Served) -> None:
    for number in range(4):
        await served.kv.Put(kv_pb2.PutRequest(key=b"%d" % number, value=bytes(2 << 20)))
    stream = served.kv.Read()
    await stream.write(kv_pb2.ReadBatch(reads=[get(number, b"%d" % number) for number in range(4)]))
    replies = [await stream.read() for _ in range(4)]
    assert [[answer.serial for answer in reply.answers] for reply in replies] == [[0], [1], [2], [3]]


@pytest.mark.parametrize(
    "raw",
    # The second one has an unknown field.
    [
        b"\xff",
        b"\x12\x02\x78\x01",
        kv_pb2.ReadBatch(reads=[get(number) for number in range(129)]).SerializeToString(),
    ],
)
async def test_an_invalid_batch_ends_the_stream(served: Served, raw: bytes) -> None:
    stream = served.channel.stream_stream("/raftstate.v1.KV/Read")()
    await stream.write(raw)
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await stream.read()
    assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT


async def test_reads_whose_time_is_over_are_not_answered_to_a_slow_client() -> None:
    class SlowClient:
        def __init__(self) -> None:
            self.batches = [(1, 60_000), (2, 1), (3, 60_000)]
            self.takes, self.is_sent_to = asyncio.Event(), asyncio.Event()
            self.serials: list[int] = []

        async def read(self) -> bytes | None:
            if self.serials:
                await asyncio.sleep(0.01)  # longer than the time of the second batch
            if not self.batches:
                self.takes.set()
                return None
            serial, timeout_ms = self.batches.pop(0)
            if serial > 1:
                await self.is_sent_to.wait()
            return kv_pb2.ReadBatch(timeout_ms=timeout_ms, reads=[get(serial)]).SerializeToString()

        async def write(self, message: kv_pb2.ReadReply) -> None:
            self.serials += [answer.serial for answer in message.answers]
            self.is_sent_to.set()
            await self.takes.wait()

    client = SlowClient()
    [read] = [method for name, method in methods_of(FakeNode()).items() if name.endswith("KV/Read")]
    await read.handler(client)
    assert client.serials == [1, 3]


async def test_a_bounded_read_waits_for_its_turn_before_it_reads_the_state(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[str] = []

    async def turn(*_: object) -> None:
        steps.append("turn")

    async def look(*_: object) -> None:
        steps.append("look")

    monkeypatch.setattr(LoopBudget, "spend", turn)
    served.node.on_read = look
    await exchange(served.kv.Read(), get(1, consistency=BOUNDED))
    assert steps == ["turn", "look"]
