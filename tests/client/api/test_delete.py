"""Deletes in portions, between which others get their turn."""

from __future__ import annotations

from typing import Any

import pytest

import raftstate
from raftstate.client.api import kv
from raftstate.errors import InvalidArgumentError, ResourceExhaustedError
from raftstate.pb.v1 import common_pb2
from tests.client.fake_cluster import apply_twice, refuse

LONGEST = b"k6" + b"x" * 478
KEYS = [b"a", b"k0", b"k1", b"k2", b"k3", b"k4", b"k5", LONGEST, b"z"]


@pytest.fixture
async def filled(store: raftstate.AsyncClient, monkeypatch: pytest.MonkeyPatch) -> raftstate.AsyncClient:
    monkeypatch.setattr(kv, "DELETED_AT_ONCE", 3)
    await store.put_many((key, b"") for key in KEYS)
    return store


async def keys(store: raftstate.AsyncClient) -> list[bytes]:
    return [pair.key for pair in await store.range()]


@pytest.mark.parametrize(
    ("arguments", "steps", "left"),
    [
        ({"key": "k", "prefix": True}, 3, [b"a", b"z"]),
        ({"key": "a", "range_end": LONGEST}, 3, [LONGEST, b"z"]),
        ({"key": "k0", "range_end": "k3"}, 1, [b"a", *KEYS[4:]]),
        ({"key": "", "prefix": True}, 3, []),
        ({"key": "z"}, 1, KEYS[:-1]),
        ({"key": "b", "prefix": True}, 0, KEYS),
    ],
)
async def test_a_delete_in_portions_deletes_the_same_keys_in_several_steps(
    filled: raftstate.AsyncClient, arguments: dict[str, Any], steps: int, left: list[bytes]
) -> None:
    before = (await filled.range()).revision
    done = await filled.delete(**arguments, in_portions=True)
    assert done == raftstate.DeleteResult(before + steps, len(KEYS) - len(left))
    assert await keys(filled) == left


async def test_a_delete_in_portions_that_fails_says_how_far_it_came_and_can_be_repeated(node, filled):
    node.faults.extend([apply_twice, refuse(common_pb2.ERROR_CODE_RESOURCE_EXHAUSTED)])
    with pytest.raises(ResourceExhaustedError, match=r"^3 keys were deleted before this: ") as caught:
        await filled.delete("k", prefix=True, in_portions=True)
    assert caught.value.detail["deleted"] == 3
    assert await keys(filled) == [b"a", *KEYS[4:]]
    assert (await filled.delete("k", prefix=True, in_portions=True)).deleted == 4


async def test_a_delete_in_portions_returns_no_pairs(filled: raftstate.AsyncClient) -> None:
    with pytest.raises(InvalidArgumentError, match="prev_kv and in_portions can't be combined"):
        await filled.delete("k", prefix=True, prev_kv=True, in_portions=True)
    assert await keys(filled) == KEYS


@pytest.mark.parametrize("in_portions", [False, True])
@pytest.mark.parametrize("first", [b"k" * 2_048, b"\x07queue\x00" + b"k" * 473])
async def test_a_delete_can_begin_right_after_the_longest_key(
    store: raftstate.AsyncClient, first: bytes, in_portions: bool
) -> None:
    await store.put_many([(first, b""), (b"l", b"")])
    start = (await store.range(limit=1)).next_start
    assert start == first + b"\x00"
    assert (await store.txn().when(raftstate.where(start, range_end="m").version == 1).commit()).succeeded
    assert (await store.delete(start, range_end="m", in_portions=in_portions)).deleted == 1
    assert await keys(store) == [first]
