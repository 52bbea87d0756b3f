from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftstate.errors import InvalidArgumentError
from raftstate.models.base.tuples import pack, prefix_range, unpack

INT64 = st.integers(min_value=-(2**64) + 1, max_value=2**64 - 1)
# Short alphabets make prefixes, zero bytes and equal elements likely.
SCALARS = (
    st.none()
    | st.binary(max_size=3)
    | st.text("\0a\xff\U0001f600", max_size=3)
    | INT64
    | st.integers(-300, 300)
)
TUPLES = st.recursive(
    st.lists(SCALARS, max_size=3).map(tuple),
    lambda inner: st.lists(SCALARS | inner, max_size=3).map(tuple),
    max_leaves=8,
)
RANK: dict[type, int] = {type(None): 0, bytes: 1, str: 2, int: 3, tuple: 4}


def before(left: Any, right: Any) -> bool:
    """Whether `left` sorts before `right`: a direct definition of the order, to check the encoding
    against."""
    if type(left) is not type(right):
        return RANK[type(left)] < RANK[type(right)]
    if not isinstance(left, tuple):
        return left is not None and left < right
    for one, other in zip(left, right, strict=False):
        if one != other:
            return before(one, other)
    return len(left) < len(right)


@pytest.mark.gate
@given(TUPLES)
def test_unpack_returns_the_packed_tuple(elements: tuple[Any, ...]) -> None:
    assert unpack(pack(elements)) == elements


@pytest.mark.gate
@given(TUPLES, TUPLES)
def test_packed_bytes_sort_like_the_tuples(left: tuple[Any, ...], right: tuple[Any, ...]) -> None:
    assert (pack(left) < pack(right)) == before(left, right)


@pytest.mark.gate
@given(TUPLES, TUPLES)
def test_a_prefix_range_contains_exactly_the_longer_tuples_with_that_prefix(
    prefix: tuple[Any, ...], other: tuple[Any, ...]
) -> None:
    start, end = prefix_range(prefix)
    extends = len(other) > len(prefix) and other[: len(prefix)] == prefix
    assert (start <= pack(other) < end) == extends
    assert start <= pack((*prefix, None)) < end


@pytest.mark.gate
@given(st.binary(max_size=12))
def test_bytes_that_can_be_unpacked_pack_to_the_same_bytes(key: bytes) -> None:
    try:
        elements = unpack(key)
    except InvalidArgumentError:
        return
    assert pack(elements) == key


@pytest.mark.parametrize(
    ("elements", "encoding"),
    [
        ((), ""),
        ((None,), "05"),
        ((b"a\x00b",), "066100ff6200"),
        (("é",), "07c3a900"),
        ((0, 1, -1, 255, 256, -256), "20 2101 1ffe 21ff 220100 1efeff"),
        (((None, ()), 2**64 - 1), "3005300000 28ffffffffffffffff"),
    ],
)
def test_the_encoding_does_not_change_because_it_is_stored_on_disk(
    elements: tuple[Any, ...], encoding: str
) -> None:
    assert pack(elements).hex() == encoding.replace(" ", "")


@pytest.mark.parametrize(
    ("element", "message"),
    [
        (1.5, "can't hold a float"),
        (True, "can't hold a bool"),
        (2**64, "over 64"),
        ("\ud800", "not valid Unicode"),
    ],
)
def test_unsupported_elements_are_refused(element: Any, message: str) -> None:
    with pytest.raises(InvalidArgumentError, match=message):
        pack((element,))


@pytest.mark.parametrize("key", ["06", "0661", "07ff00", "3005", "2200ff", "21", "ff", "1fff"])
def test_malformed_keys_are_refused(key: str) -> None:
    with pytest.raises(InvalidArgumentError, match="malformed"):
        unpack(bytes.fromhex(key))
