"""Typed values as JSON: what people get wrong when they write them."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Any, Generic, Literal, TypedDict, TypeVar

import msgspec
import pytest

import raftstate
from raftstate import InvalidArgumentError
from raftstate.models.codec.json_values import JsonValues

T = TypeVar("T")


@dataclass
class Box(Generic[T]):
    it: T


class Extra(TypedDict):
    n: int


@dataclass
class Plan:
    slots: int = 1
    share: float = 1.0
    either: int | float | None = None
    flags: dict[str, list[int]] = field(default_factory=dict)
    pair: tuple[float, int] = (0.5, 1)
    extra: Extra | None = None


@pytest.mark.parametrize(
    ("raw", "place"),
    [
        (b'{"slots": 4.0}', ".slots"),
        (b'{"slots": false}', ".slots"),
        (b'{"flags": {"a": [1, 0.5]}}', ".flags['a'][1]"),
        (b'{"pair": [1, 0.5]}', ".pair[1]"),
        (b'{"extra": {"n": true}}', ".extra['n']"),
    ],
)
def test_an_int_is_no_float_and_no_bool(raw: bytes, place: str) -> None:
    with pytest.raises(InvalidArgumentError, match="not an int") as raised:
        JsonValues(Plan).decode(raw, "x")
    assert f"`${place}`" in str(raised.value)


def test_other_numbers_pass_and_a_wrong_one_is_not_stored() -> None:
    plans = JsonValues(Plan)
    assert plans.decode(b'{"share": 1, "either": 0.5}', "x") == Plan(either=0.5)
    assert JsonValues(Any).decode(b"[0.5, true]", "x") == [0.5, True]
    with pytest.raises(InvalidArgumentError, match="not an int"):
        plans.encode(Plan(slots=4.0), "x")


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (int | Literal[False], False),
        (int | Annotated[float, msgspec.Meta(ge=0)], 1.5),
        (Box[int] | Box[float], Box(1.5)),
    ],
)
def test_another_member_of_a_union_may_take_the_number(hint, value) -> None:
    values = JsonValues(hint)
    assert values.decode(values.encode(value, "x"), "x") == value


def test_a_class_may_refuse_assignments_by_any_error() -> None:
    @dataclass(unsafe_hash=True, init=False)
    class Fixed:
        n: int = 1

        def __setattr__(self, *_: object) -> None:
            raise TypeError("immutable")

    assert JsonValues(Any).is_frozen(Fixed())


def test_a_frozen_model_with_private_attributes_can_change() -> None:
    pydantic = pytest.importorskip("pydantic")

    class Cached(pydantic.BaseModel, frozen=True):
        _seen: list[int] = pydantic.PrivateAttr(default_factory=list)

    assert not JsonValues(Any).is_frozen(Cached())


def test_an_update_that_returns_nothing_does_not_wipe_the_value(store: raftstate.Client) -> None:
    settings = store.mapping("settings/")
    settings.put("web", {"a": 1})
    with pytest.raises(InvalidArgumentError, match="must return the new value"):
        settings.update("web", lambda old: old.update(b=2))
    assert settings.get("web") == {"a": 1}
