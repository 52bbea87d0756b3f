"""A stored member of a union never comes back as another class."""

from dataclasses import make_dataclass
from enum import Enum
from typing import Annotated, Literal, NamedTuple, TypedDict

import msgspec
import pydantic
import pytest

from raftstate.errors import InvalidArgumentError
from raftstate.models.codec import codec
from raftstate.models.codec.shapes import shape_of

STYLES = {
    "dataclass": lambda name: make_dataclass(name, [("by", str)]),
    "model": lambda name: pydantic.create_model(name, by=(str, ...)),
    "tuple": lambda name: NamedTuple(name, [("by", str)]),
    "enum": lambda name: Enum(name, {"ANN": "ann"}),
}


def instance(kind):
    return kind.ANN if issubclass(kind, Enum) else kind(by="ann")


def holders(hint, value):
    """Yield types, each with a value that holds this one."""
    yield hint, value
    yield Annotated[hint, msgspec.Meta(title="it")] | None, value
    yield list[hint], [value, value]
    yield dict[str, tuple[int, hint]], {"a": (1, value)}
    yield TypedDict("Case", {"it": hint}), {"it": value}
    root = pydantic.RootModel[hint]
    yield root, root.model_construct(value)
    for holder in (
        make_dataclass("Case", [("it", hint)]),
        msgspec.defstruct("Case", [("it", hint)], array_like=True),
        pydantic.create_model("Case", it=(hint, ...)),
    ):
        yield holder, holder(it=value)


def deploys(before, value, after, expected):
    """Yield a stored value, the shape that reads it after a deploy, and what should come back."""
    for (old, held), (new, back) in zip(holders(before, value), holders(after, expected), strict=True):
        yield shape_of(old, "it").encode(held, "it"), shape_of(new, "it"), back


@pytest.mark.parametrize("make", STYLES.values(), ids=STYLES)
def test_a_removed_member_is_not_read_as_the_one_that_remains(make):
    approved, rejected = make("Approved"), make("Rejected")
    for raw, shape, _ in deploys(approved | rejected, instance(rejected), approved, instance(approved)):
        with pytest.raises(InvalidArgumentError, match="it was a `Rejected`"):
            shape.decode(raw, "it")
    for raw, shape, back in deploys(approved | rejected, instance(approved), approved, instance(approved)):
        assert shape.decode(raw, "it") == back


@pytest.mark.parametrize("make", STYLES.values(), ids=STYLES)
def test_a_class_that_was_the_only_one_can_be_renamed(make):
    old, new = make("Old"), make("New")
    for raw, shape, back in deploys(old | None, instance(old), new | None, instance(new)):
        assert shape.decode(raw, "it") == back


def test_a_member_with_a_tag_can_be_renamed_but_not_removed():
    yes, old, new = (
        make_dataclass(name, [("kind", Literal[tag])]) for name, tag in (("Yes", 1), ("Old", 0), ("New", 0))
    )
    raw = shape_of(yes | old, "it").encode(old(0), "it")
    assert shape_of(new, "it").decode(raw, "it") == new(0)
    with pytest.raises(InvalidArgumentError):
        shape_of(yes, "it").decode(raw, "it")


def test_a_union_of_lists_counts_too():
    approved, rejected = map(STYLES["dataclass"], ("Approved", "Rejected"))
    raw = shape_of(list[approved] | list[rejected], "it").encode([rejected("ann")], "it")
    with pytest.raises(InvalidArgumentError, match="it was a `Rejected`"):
        shape_of(list[approved], "it").decode(raw, "it")


def test_checkpoints_and_agents_refuse_it_even_in_a_renamed_class(sync_store):
    approved, rejected = map(STYLES["dataclass"], ("Approved", "Rejected"))
    before = make_dataclass("Case", [("verdict", approved | rejected | None, None)])
    after = make_dataclass("Claim", [("verdict", approved | None, None)])
    with pytest.raises(InvalidArgumentError, match="it was a `Rejected`"):
        codec.decode(codec.encode(before(rejected("ann")), is_typed=True), after)
    states = {"open": {"decide": "open"}}
    sync_store.agent("a", states=states, type=before).send("decide", {"verdict": rejected("ann")})
    with pytest.raises(InvalidArgumentError, match="it was a `Rejected`"):
        sync_store.agent("a", states=states, type=after).data()
