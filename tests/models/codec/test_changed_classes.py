"""A stored value meets classes that a deploy has changed."""

import enum
from dataclasses import make_dataclass
from typing import Literal

import msgspec
import pydantic
import pytest

import raftstate
from raftstate.errors import InvalidArgumentError
from raftstate.models.codec import codec
from raftstate.models.codec.shapes import shape_of


def dataclass_of(name, **hints):
    return make_dataclass(name, hints.items())


def model_of(name, **hints):
    return pydantic.create_model(name, **{key: (hint, ...) for key, hint in hints.items()})


def read(value, old, new):
    return shape_of(new, "it").decode(shape_of(old, "it").encode(value, "it"), "it")


@pytest.mark.parametrize("make", [dataclass_of, model_of])
def test_a_member_that_has_left_the_union_does_not_become_another(make):
    shared = {"unit": Literal["eur"]}  # all have it, so it proves nothing
    approve, reject = make("Approve", by=str, **shared), make("Reject", by=str, **shared)
    old, new = approve | reject, approve | make("Decline", who=str, **shared)
    value, advice = reject(by="ann", unit="eur"), "it was a `Reject`. Keep a class of that name"
    with pytest.raises(InvalidArgumentError, match=advice):
        read(value, old, new)
    with pytest.raises(InvalidArgumentError, match=advice):
        read(
            (case := make("Case", answers=list[old]))(answers=[value]), case, make("Case", answers=list[new])
        )


def test_an_enum_that_has_left_the_union_does_not_become_another():
    door, bill, lock = (enum.Enum(name, {"A": it}) for name, it in [("D", "open"), ("B", "open"), ("L", "x")])
    with pytest.raises(InvalidArgumentError, match="it was a `B`"):
        read(bill.A, door | bill, door | lock)


@pytest.mark.parametrize("make", [dataclass_of, model_of])
def test_a_literal_proves_a_renamed_member(make):
    approve = make("Approve", kind=Literal["a"])
    reject, decline = (make(name, kind=Literal["r"]) for name in ("Reject", "Decline"))
    assert read(reject(kind="r"), approve | reject, approve | decline) == decline(kind="r")


def test_a_tag_proves_a_renamed_member():
    yes, no, never = (msgspec.defstruct(name, [], tag=name[0]) for name in ("Yes", "No", "Never"))
    assert read(no(), yes | no, yes | never) == never()


def test_a_value_that_fits_no_longer_says_how_to_go_on():
    old, new = dataclass_of("Reject", by=str), dataclass_of("Reject", by=int)
    with pytest.raises(InvalidArgumentError, match=r"at `\$.by`. If a class has changed, go back"):
        read(old("ann"), old, new)


def test_the_error_of_each_member_keeps_its_own_path():
    one, other = dataclass_of("One", a=int), dataclass_of("Other", b=int)
    with pytest.raises(InvalidArgumentError, match=r"got `str` at `\$.a`; or: .* would lose it$"):
        shape_of(one | other, "it").convert({"a": "x"}, "it")


def test_a_stream_is_refused_with_advice():
    with pytest.raises(InvalidArgumentError, match=r"use `job\.stream`"):
        shape_of(str, "it").encode(iter("ab"), "it")


def test_pydantic_converts_plain_data_to_the_new_type_of_a_field():
    old, new = model_of("Order", id=str, parts=list[str]), model_of("Order", id=int, parts=list[int])
    raw = codec.encode(old(id="7", parts=["8"]), is_typed=True)
    assert codec.decode(raw, new) == new(id=7, parts=[8])


@pytest.mark.parametrize("make", [dataclass_of, model_of])
def test_a_migration_chooses_a_member_with_an_instance(make, tmp_path):
    approve, reject, hold = (make(name, by=str) for name in ("Approve", "Reject", "Hold"))
    answer = approve | reject | hold
    case = make("Case", first=answer, second=answer, more=list[answer])
    no, later = reject(by="ann"), hold(by="ann")
    with raftstate.connect(f"sqlite:///{tmp_path}/state.db") as store:
        store.workflow("case").checkpoint(case(first=no, second=no, more=[]))
        workflow = store.workflow("case", migrations=[lambda old: old | {"first": later, "more": [later]}])
        assert workflow.restore(type=case).state == case(first=later, second=no, more=[later])
