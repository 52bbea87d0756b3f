"""Values come back as their annotations say, and what can't come back is refused with advice."""

from __future__ import annotations

import collections
import math
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, NewType, NotRequired, Self, TypedDict, TypeVar, Union
from uuid import UUID
from zoneinfo import ZoneInfo

import httpx
import jsonschema
import numpy
import pydantic
import pytest
from typing_extensions import TypeAliasType

from raftstate.errors import InvalidArgumentError
from raftstate.models.codec import codec
from raftstate.models.codec.shapes import PLAIN, shape_of
from tests.support.annotated import Box, Color, Level, Mixed, Page, Tree, classes_of

ID = UUID(int=7)
T = TypeVar("T")
UserId = NewType("UserId", int)
Nested = TypeAliasType("Nested", Union[Decimal, list["Nested"]])  # noqa: UP007 - it names itself
Folder = TypeAliasType("Folder", dict[str, "Folder"])
Pairs = TypeAliasType("Pairs", list[tuple[T, T]], type_params=(T,))
Pair = collections.namedtuple("Pair", ["left", "right"])


@dataclass(frozen=True)
class Hit:
    url: str
    score: float = 0.0


@dataclass(frozen=True)
class PaidHit(Hit):
    pass


@dataclass
class Report:
    hits: list[Hit]
    notes: Any = None


@dataclass(frozen=True)
class HitBox(Box[Hit]):
    pass


@dataclass
class Chain:
    next: Self | None = None


@dataclass
class Positive:
    number: int

    def __post_init__(self):
        if self.number < 0:
            raise RuntimeError("number is negative")


@dataclass
class Cat:
    name: str
    kind: Literal["cat"] = "cat"


@dataclass
class Dog:
    name: str
    kind: Literal["dog"] = "dog"


@dataclass
class Fetched:
    responses: list[httpx.Response] = field(default_factory=list)


class Point(NamedTuple):
    x: int
    when: datetime | None = None


class Options(TypedDict):
    price: Decimal
    note: NotRequired[str]


class Request(pydantic.BaseModel):
    topic: str
    dry_run: bool = pydantic.Field(False, alias="dryRun")
    user_id: UUID = pydantic.Field(ID, alias="userId")

    @pydantic.field_validator("topic")
    @classmethod
    def strip(cls, topic: str) -> str:
        if not topic:
            raise ValueError("it is empty")
        return topic.strip()


class Approval(pydantic.BaseModel):
    is_ok: bool = pydantic.Field(alias="isOk")


class Site(pydantic.BaseModel):
    url: pydantic.HttpUrl
    path: Path
    seen: pydantic.AwareDatetime


class Outcome(pydantic.BaseModel):
    error: str = None
    tries: int = 1


@pydantic.dataclasses.dataclass
class Limits:
    depth: int = pydantic.Field(3, gt=0)


class Doubled(pydantic.BaseModel):
    number: Annotated[int, pydantic.AfterValidator(lambda number: number * 2)]


class Price(pydantic.BaseModel):
    amount: str | Decimal


class Session(pydantic.BaseModel, arbitrary_types_allowed=True):
    client: httpx.Client


def round_trip(hint: Any, value: object) -> Any:
    shape = shape_of(hint, "the result")
    return shape.decode(shape.encode(value, "result"), "the result")


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (None, None),
        (Request, Request(topic=" raft ", dryRun=True)),
        (Site, Site(url="https://example.org", path="/a", seen=datetime(2026, 1, 1, tzinfo=UTC))),
        (list[Cat | Dog], [Dog("Rex"), Cat("Tom")]),
        (Tree[Hit], Tree(Hit("a"), [Tree(Hit("b"), [])])),
        (HitBox, HitBox(Hit("a"))),
        (Chain, Chain(Chain())),
        (Page[Outcome], Page[Outcome](entries=[Outcome()])),
        (Options, {"price": Decimal("1.10")}),
        (Pair, Pair(1, "a")),
        (Nested, [Decimal(1), [Decimal(2)]]),
        (Folder, {"a": {"b": {}}}),
        (Pairs[Hit], [(Hit("a"), Hit("b"))]),
        (Mapping[UUID, tuple[float]], {ID: (1.5,)}),
        (dict[Color | Level, Hit], {Color.RED: Hit("a"), Level.LOW: Hit("b")}),
        (collections.defaultdict[UUID, int], collections.defaultdict(int, {ID: 1})),
        (Decimal | UserId, 5),
        (Decimal | Literal["free"], "free"),
        (date | datetime | Decimal, date(2026, 1, 1)),
        (list[int] | list[str], ["a"]),
        (Literal[Color.RED], Color.RED),
        (Mixed, Mixed.HALF),
        (Box[Annotated[Decimal, []]], Box(Decimal(1))),
        (Doubled, Doubled(number=1)),
        (Page[bytes | date], Page[bytes | date](entries=[date(2026, 1, 1)])),
        (list[str | Decimal | Color], ["1", Decimal(1), "red", Color.RED]),
        (list[Level | int], [Level.LOW, 1]),
        (list[int] | tuple[int, ...], (1,)),
        (list[Decimal] | list[str], [Decimal(1)]),
        (list[Hit | PaidHit], [PaidHit("a"), Hit("a")]),
        (Hit | dict[str, Any], {"url": "a"}),
        (Hit | dict[str, Any], Hit("a")),
        (Box[str] | Box[date], Box(date(2026, 1, 1))),
        (Price, Price(amount=Decimal(1))),
        (Box[Path | str], Box(Path("a/b"))),
        (dict[Path, collections.deque[Hit]], {Path("a"): collections.deque([Hit("a")])}),
        (pydantic.HttpUrl, pydantic.HttpUrl("https://example.org")),
        (float, 3),
        (int, 2.5),
        (list[int], [2.5, True]),
    ],
)
def test_a_value_comes_back_with_its_classes(hint, value):
    back = round_trip(hint, value)
    assert (back, classes_of(back)) == (value, classes_of(value))


def test_a_value_is_stored_as_plain_data_by_the_names_of_its_fields():
    raw = shape_of(Request, "data").encode(Request(topic="a", dryRun=True), "data")
    assert codec.decode(raw) == {"topic": "a", "dry_run": True, "user_id": ID}


def test_a_checkpoint_with_uuid_keys_is_refused_if_its_class_would_not_restore_them():
    with pytest.raises(InvalidArgumentError, match=r"state\.notes"):
        codec.encode(Report([], {ID: 1}), is_typed=True)


@pytest.mark.parametrize(
    ("hint", "value", "back"),
    [
        (Hit, {"url": "a"}, Hit("a")),
        (Report, Report([{"url": "a"}]), Report([Hit("a")])),
        (Request, {"topic": " a ", "dryRun": True}, Request(topic="a", dryRun=True)),
        (Color, "red", Color.RED),
        (Sequence[int], (1, 2), [1, 2]),
        (list[float], [1, numpy.float64(0.5)], [1.0, 0.5]),
        (Page[Hit], Page(entries=[Hit("a")]), Page[Hit](entries=[Hit("a")])),
    ],
)
def test_a_harmless_difference_is_not_refused(hint, value, back):
    assert round_trip(hint, value) == back


def test_nan_and_a_repeated_hour_of_another_zone_come_back():
    moment = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    hit, numbers, price, back = round_trip(
        tuple[Hit, set[float], Decimal, datetime], (Hit("a", math.nan), {math.nan}, Decimal("NaN"), moment)
    )
    assert (math.isnan(hit.score), math.isnan(*numbers), price.is_nan()) == (True, True, True)
    assert repr(back) == repr(moment)


@pytest.mark.parametrize("finish_reason", ["stop", "unknown to the SDK", None])
def test_an_answer_of_the_openai_sdk_comes_back_even_if_it_does_not_fit_its_annotations(finish_reason):
    kind = pytest.importorskip("openai.types.chat").ChatCompletion
    choice = {"index": 0, "finish_reason": finish_reason, "message": {"role": "assistant", "content": "Hi"}}
    answer = kind.construct(id="a", created=1, model="m", object="chat.completion", choices=[choice], cost=2)
    assert round_trip(kind, answer) == answer


def test_such_an_answer_keeps_a_field_that_has_an_alias():
    kind = pytest.importorskip("openai.types.responses").ResponseTextConfig
    answer = kind.construct(format={"type": "json_schema", "name": "a", "schema": {}}, verbosity="unknown")
    assert round_trip(kind, answer) == answer


def test_messages_for_the_openai_sdk_come_back_although_it_annotates_lists_as_iterables():
    kind = pytest.importorskip("openai.types.chat").ChatCompletionMessageParam
    messages = [{"role": "user", "content": [{"type": "text", "text": "Hi"}]}, {"role": "assistant"}]
    assert round_trip(list[kind], messages) == messages


def test_an_answer_of_the_anthropic_sdk_and_its_blocks_come_back():
    types = pytest.importorskip("anthropic.types")
    blocks = [{"type": "text", "text": "Hi"}, {"type": "tool_use", "id": "a", "name": "f", "input": {"b": 1}}]
    answer = types.Message.construct(id="a", type="message", content=blocks, usage={"input_tokens": 1})
    assert round_trip(types.Message, answer) == answer
    assert round_trip(list[types.ContentBlock], answer.content) == answer.content
    messages = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": blocks}]
    assert round_trip(list[types.MessageParam], messages) == messages


@pytest.mark.parametrize(
    ("hint", "value", "message"),
    [
        (Report, Report([PaidHit("a")]), r"result\.hits\[0\]: it is a PaidHit, and would come back as a Hit"),
        (Report, Report([], Decimal(1)), r"result\.notes: it is a Decimal, and would come back as a str"),
        (frozenset[Hit], frozenset({PaidHit("a")}), "it is a PaidHit"),
        (dict[Any, int], {ID: 1}, "it is a UUID, and would come back as a str"),
        (list[Any], [Point(1)], r"result\[0\]: it is a Point, and would come back as a list"),
        (bytes, "abcd", "it is a str, and would come back as a bytes"),
        (Hit, None, "would not come back as Hit: Expected `object`, got `null`"),
    ],
)
def test_a_value_that_would_not_come_back_is_refused(hint, value, message):
    with pytest.raises(InvalidArgumentError, match=message):
        shape_of(hint, "the result").encode(value, "result")


@pytest.mark.parametrize(
    ("hint", "message"),
    [
        (httpx.Response, "`Response` has no fields that can be stored"),
        (Fetched | None, r"`Response` in the field Fetched\.responses has no fields"),
        (Session, r"`Client` in the field Session\.client has no fields"),
        (pydantic.BaseModel, "has no fields"),
        (Iterator[int], "Use a list"),
        (Iterable[int], "Use a list"),
        (Box[Callable[[], int]], "is code"),
        (dict[tuple[int, int], str], "has keys that can't be stored"),
        (Page[frozenset[Hit]], "a set that Pydantic can't dump"),
        (Page[pydantic.SecretStr], "would be stored readable"),
        (list["Hit"], "is only a name"),
    ],
)
def test_a_type_that_cannot_come_back_is_refused_at_once(hint, message):
    with pytest.raises(InvalidArgumentError, match=f"^the result can't be stored as `.*{message}"):
        shape_of(hint, "the result")


@pytest.mark.parametrize("hint", [Any, object, T])
def test_without_a_usable_annotation_a_value_must_be_plain(hint):
    assert round_trip(hint, {"a": (1, ID)}) == {"a": [1, ID]}
    for value in ([Hit("a")], Request(topic="a"), Decimal(1)):
        with pytest.raises(InvalidArgumentError, match="annotate the function"):
            round_trip(hint, value)
    assert PLAIN.decode(PLAIN.encode(Hit("a"), "data"), "data") == {"url": "a", "score": 0.0}


@pytest.mark.parametrize(
    ("hint", "plain", "message"),
    [
        (Report, {"hits": [{"url": "a", "rank": 1}]}, r"Report: `Hit` has no field 'rank'.*\$\.hits\[0\]"),
        (list[Hit], [{"url": 1}], r"list\[Hit\]: Expected `str`, got `int` - at `\$\[0\]\.url`"),
        (Request, {"topic": "a", "depth": 1}, "Request: `Request` has no field 'depth'"),
        (Request, {"topic": ""}, r"Request: .*it is empty - at `\$\.topic`"),
        (Box[Positive], {"content": {"number": -1}}, "Box.*number is negative, raised by Positive"),
        (Outcome, {"tries": None}, r"Outcome: .*valid integer - at `\$\.tries`"),
        (Options, {}, "Options: .*missing required field `price`"),
    ],
)
def test_data_that_do_not_fit_are_refused_with_their_field(hint, plain, message):
    with pytest.raises(InvalidArgumentError, match=f"^the data can't be read as {message}"):
        shape_of(hint, "the data").convert(plain, "the data")


def test_a_class_may_gain_a_field_with_a_default():
    assert shape_of(Hit, "data").decode(codec.encode({"url": "a"}), "data") == Hit("a", 0.0)
    assert shape_of(Request, "data").decode(codec.encode({"topic": "a"}), "data") == Request(topic="a")
    assert shape_of(Limits, "data").decode(codec.encode({}), "data") == Limits(3)


def test_equal_hints_do_not_share_a_shape():
    for hint, name in [(int | str, r"int \| str"), (str | int, r"str \| int")]:
        with pytest.raises(InvalidArgumentError, match=name):
            shape_of(hint, "data").convert([], "data")
    assert [round_trip(Literal[1], 1), round_trip(Literal[True], True)] == [1, True]
    assert shape_of(list[Hit], "data") is shape_of(list[Hit], "data")


def test_the_schema_of_a_class_has_its_fields_at_the_top():
    assert shape_of(Hit, "answer").json_schema() == {
        "type": "object",
        "properties": {"url": {"type": "string"}, "score": {"type": "number"}},
        "required": ["url"],
        "additionalProperties": False,
    }
    assert [shape_of(hint, "answer").json_schema() for hint in (Any, pydantic.JsonValue)] == [None, None]


@pytest.mark.parametrize(
    ("hint", "right", "wrong"),
    [
        (Approval, [{"isOk": True}, {"is_ok": True}], [{}, {"isOk": []}, {"isOk": True, "other": 1}]),
        (Request, [{"topic": "a", "userId": str(ID)}], [{"topic": 1}]),
        (Point, [[1], [1, "2026-01-01T10:00:00Z"], [1, "2026-01-01T10:00"]], [[], [1, 2], [1, None, 3]]),
        (Options, [{"price": 1.5}, {"price": "1.5", "note": "a"}], [{"note": "a"}]),
        (dict[Level, UUID], [{"1": str(ID)}], [{"1": 1}]),
        (Tree[Color], [{"leaf": "red", "branches": [{"leaf": "blue", "branches": []}]}], [{"leaf": "red"}]),
        (Nested, ["1", [["2"]]], [None]),
        (Literal["yes", "no"] | timedelta, ["yes", "PT5M"], [True]),
    ],
)
def test_the_schema_and_the_conversion_agree_on_json(hint, right, wrong):
    shape = shape_of(hint, "the answer")
    validator = jsonschema.Draft202012Validator(shape.json_schema())
    for answer in right:
        validator.validate(answer)
        shape.convert(answer, "the answer")
    for answer in wrong:
        assert not validator.is_valid(answer)
        with pytest.raises(InvalidArgumentError):
            shape.convert(answer, "the answer")


FIRST_USE_ON_THREADS = """
import dataclasses, sys, threading, typing
from concurrent.futures import ThreadPoolExecutor
import msgspec
from typing_extensions import TypedDict
from raftstate.models.codec.shapes import shape_of

sys.setswitchinterval(1e-6)
barrier = threading.Barrier(8, timeout=30)
HEADS = ["class {}(msgspec.Struct)", "@dataclasses.dataclass\\nclass {}", "class {}(TypedDict)"]

def use(hint):
    barrier.wait()
    shape_of(hint, "data").convert({"below": [{"below": [], "last": []}], "last": []}, "data")

with ThreadPoolExecutor(8) as pool:
    for number in range(int(sys.argv[1])):
        names = [f"{letter}{number}" for letter in "ABC"]
        for name, below in zip(names, names[1:] + names[:1]):
            head = HEADS[number % 3].format(name)
            exec(f"{head}:\\n  below: 'list[{below}]'\\n  last: 'list[{names[-1]}]'")
        classes = [globals()[name] for name in names]
        list(pool.map(use, [*classes, typing.NewType("New", classes[0])] * 2))
"""


@pytest.mark.gate
def test_threads_may_first_use_a_recursive_type_at_once():
    command = [sys.executable, "-c", FIRST_USE_ON_THREADS, "150"]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")
