"""The task group of etcd's streams."""

from __future__ import annotations

import asyncio
import weakref

import pytest

from raftstate.server.rpc.etcd.stream import task_group


class Answer:
    """Stands for megabytes that wait for a client."""


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_stream_that_has_ended_keeps_no_answer_in_its_error(is_cancelled):
    answers, sent = [], asyncio.get_running_loop().create_future()

    async def send():
        answer = Answer()
        answers.append(weakref.ref(answer))
        await sent

    async def serve():
        async with task_group():
            await send()

    serving = asyncio.create_task(serve())
    await asyncio.sleep(0)
    if is_cancelled:
        serving.cancel()
    else:
        sent.set_exception(ConnectionResetError())
    with pytest.raises((asyncio.CancelledError, ConnectionResetError)) as raised:
        await serving
    assert raised.value is not None  # a cycle would keep it, as this test does
    assert answers[0]() is None
