"""Stores a value, changes its classes at random as a deploy might, and reads the value again.

It must come back with the same class names and the same fields, or the reading must fail.
"""

from __future__ import annotations

import dataclasses
from collections import namedtuple
from datetime import UTC, datetime
from decimal import Decimal
from functools import reduce
from operator import or_
from random import Random
from typing import Any
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic

from raftstate.errors import InvalidArgumentError
from raftstate.models.codec import codec
from raftstate.models.codec.note_bytes import apart, attach
from raftstate.models.codec.shapes import shape_of

_STYLES = "dataclass", "model", "tuple", "struct", "attrs"
_NAMES = "by", "note", "cents", "tip", "reason", "code"
_VALUES: dict[Any, list[Any]] = {
    int: [0, 5, 200],
    str: ["", "5", "ann"],
    bool: [False, True],
    Decimal: [Decimal(5)],
    datetime: [datetime(2026, 1, 1, 0, 30, tzinfo=zone) for zone in (UTC, ZoneInfo("Europe/Berlin"))],
}
HARMLESS = "gain a field", "reorder the fields", "gain a member", "reorder the members", "gain a validator"
"""The changes that the manual allows. After them, a value must be read."""
_HARMFUL = (
    "lose a field",
    "rename a field",
    "change a type",
    "need a new field",
    "swap the types",
    "lose a member",
)


@dataclasses.dataclass
class Class:
    """The description of a class. `fields`: the type of each, and whether it has a default."""

    name: str
    style: str
    fields: dict[str, tuple[Any, bool]]
    has_validator: bool = False

    def build(self) -> type:
        ordered = sorted(self.fields.items(), key=lambda each: each[1][1])
        defaults = {name: _VALUES[hint][0] for name, (hint, has_default) in ordered if has_default}
        hints = {name: hint for name, (hint, _) in ordered}
        if self.style == "tuple":
            kind = namedtuple(self.name, [*hints], defaults=defaults.values())
            kind.__annotations__ = hints
            return kind
        body = {"__annotations__": hints, "__module__": __name__, **defaults}
        if self.has_validator and self.style == "model":
            body["double"] = pydantic.field_validator("*")(_doubled)
        bases = {"model": (pydantic.BaseModel,), "struct": (msgspec.Struct,)}.get(self.style, ())
        kind = type(bases[0] if bases else object)(self.name, bases, body)
        return {"dataclass": dataclasses.dataclass, "attrs": attrs.define}.get(self.style, lambda it: it)(
            kind
        )


def _doubled(value: Any) -> Any:
    return value.astimezone(UTC) if isinstance(value, datetime) else value + value


def _draw_class(name: str, style: str, random: Random) -> Class:
    names = random.sample(_NAMES[:4], random.randint(1, 3))
    return Class(name, style, {each: (random.choice([*_VALUES]), random.random() < 0.6) for each in names})


def _change(members: list[Class], kind: Class, change: str, random: Random) -> None:
    old, new = random.choice([*kind.fields]), random.choice([it for it in _NAMES if it not in kind.fields])
    fields = [*kind.fields.items()]
    if change in ("gain a field", "need a new field"):
        fields.insert(random.randint(0, len(fields)), (new, (random.choice([*_VALUES]), change in HARMLESS)))
    elif change == "reorder the fields":
        random.shuffle(fields)
    elif change == "gain a member":
        members.insert(0, dataclasses.replace(kind, name="Escalate"))
    elif change == "lose a member":
        members[:] = [each for each in members if each is not kind] or members
    elif change == "reorder the members":
        members.reverse()
    elif change == "gain a validator":
        kind.has_validator = True
    elif change in ("lose a field", "rename a field"):
        fields = [
            (new if name == old else name, it) for name, it in fields if name != old or "rename" in change
        ]
    elif change == "swap the types":
        fields = [*zip(kind.fields, reversed(kind.fields.values()), strict=True)]
    else:
        fields = [(name, (random.choice([int, str]), it[1]) if name == old else it) for name, it in fields]
    kind.fields = dict(fields)


def _holder(place: str, hint: Any) -> tuple[Any, Any, Any]:
    """Return a type that holds the value, a function that puts it in, and one that takes it out."""
    if place == "alone":
        return hint, lambda value: value, lambda held: held
    if place == "list":
        return list[hint], lambda value: [value], lambda held: held[0]
    if place == "dict":
        return dict[str, hint | None], lambda value: {"a": None, "b": value}, lambda held: held["b"]
    if place == "model":
        kind = pydantic.create_model("Case", answer=(hint, ...))
    else:
        kind = dataclasses.make_dataclass("Case", [("answer", hint)])
    return kind, lambda value: kind(answer=value), lambda held: held.answer


def check_change(seed: int) -> tuple[str, str, str]:
    """Return the change of this seed, its outcome ("same", "error" or "different"), and the story."""
    random = Random(seed)
    style, place = random.choice(_STYLES), random.choice(["alone", "list", "dict", "model", "dataclass"])
    members = [_draw_class(name, style, random) for name in ("Approve", "Reject")[: random.randint(1, 2)]]
    if place == "model" and style in ("struct", "attrs"):
        place = "dataclass"  # Pydantic doesn't know these
    if random.random() < 0.5:
        members[0].fields = dict(members[-1].fields)
    chosen, built = random.choice(members), {each.name: each.build() for each in members}
    given = {
        name: random.choice(_VALUES[hint])
        for name, (hint, has_default) in chosen.fields.items()
        if not has_default or random.random() < 0.5
    }
    value, names = built[chosen.name](**given), [*chosen.fields]
    hint, put_in, _ = _holder(place, reduce(or_, built.values()))
    is_workflow = place in ("model", "dataclass") and random.random() < 0.5
    held = put_in(value)
    raw = codec.encode(held, is_typed=True) if is_workflow else shape_of(hint, "it").encode(held, "it")

    change = random.choice(HARMLESS + _HARMFUL)
    _change(members, random.choice([chosen, *members]), change, random)
    hint, _, take_out = _holder(place, reduce(or_, [each.build() for each in members]))
    story = f"seed {seed}: {value!r} in {place}, read after {change!r} with {members}"
    try:
        raw = attach(*apart(raw))
        back = take_out(codec.decode(raw, hint) if is_workflow else shape_of(hint, "it").decode(raw, "it"))
    except InvalidArgumentError as error:
        return change, "error", f"{story}: {error}"
    # A field that has changed its type has the stored value, as far as plain data can tell.
    before, after = (
        [codec.encode(getattr(it, name, None), as_fields=True) for name in names] for it in (value, back)
    )
    is_same = type(back).__name__ == chosen.name and (
        before == after or _as_numbers(before) == _as_numbers(after)
    )
    is_same &= _zones_of(value, names) == _zones_of(back, names)
    if style == "model":
        is_same &= back.model_fields_set == given.keys()
    return change, "same" if is_same else "different", f"{story}: {back!r}"


def _zones_of(value: object, names: list[str]) -> list[object]:
    return [getattr(getattr(value, name, None), "tzinfo", None) for name in names]


def _as_numbers(encoded: list[bytes]) -> list[object]:
    """Return fields with the Decimal "5" and the int 5 as the same number."""
    return [5 if each == "5" else each for each in map(codec.decode, encoded)]
