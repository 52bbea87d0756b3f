"""Tests that restored instances have their saved fields, even if `__post_init__` changes fields."""

from __future__ import annotations

import dataclasses
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from datetime import date, datetime
from typing import Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID

import msgspec
import pytest

from raftstate.errors import InvalidArgumentError
from raftstate.models.codec import codec


@dataclasses.dataclass
class Crawl:
    site: str
    done: list[str] = dataclasses.field(init=False)
    steps: int = 0

    def __post_init__(self) -> None:
        self.done = []
        self.steps += 1
        self.name = self.site.upper()


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    count: int

    def __post_init__(self) -> None:
        object.__setattr__(self, "count", 0)


class Job(msgspec.Struct, frozen=True, rename="camel", tag=True):
    job_name: str
    crawls: dict[int, list[Crawl]]
    first_step: int = 1

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "first_step", 1)


class Point(msgspec.Struct, array_like=True, tag="p", omit_defaults=True):
    x: int
    y: int = 0

    def __post_init__(self) -> None:
        self.y = 0


T = TypeVar("T")


@dataclasses.dataclass
class Seeded:
    seed: dataclasses.InitVar[int]
    size: int = 0


@dataclasses.dataclass
class Leaf:
    value: int


@dataclasses.dataclass
class Plus:
    inner: Plus | Minus | Leaf
    sign: Literal["+"]


@dataclasses.dataclass
class Minus:
    inner: Plus | Minus | Leaf
    sign: Literal["-"]


class Place(NamedTuple):
    crawl: Crawl
    point: Point


class Site(TypedDict):
    crawl: Crawl


def crawl() -> Crawl:
    made = Crawl("example")
    made.done += ["page 1", "page 2"]
    return made


@pytest.mark.parametrize(
    ("state", "kind"),
    [
        (crawl(), Crawl),
        ([Frozen(0), dataclasses.replace(Frozen(0))], list[Frozen]),
        (Job("j", {1: [crawl()], 2: [crawl(), Crawl("b")]}), Job),
        ([crawl(), None], list[Crawl | None]),
        ({"crawl": crawl()}, Site),
        ([crawl(), Point(1)], Place),
    ],
)
def test_post_init_does_not_change_restored_fields(state: Any, kind: Any) -> None:
    for point in [each for each in state if isinstance(each, Point)] if isinstance(state, list) else ():
        point.y = 7
    loaded = codec.decode(codec.encode(state), kind)
    assert (list(loaded) if kind is Place else loaded) == state


def test_post_init_does_not_change_restored_fields_of_frozen_classes() -> None:
    frozen, job = Frozen(0), Job("j", {})
    object.__setattr__(frozen, "count", 3)
    msgspec.structs.force_setattr(job, "first_step", 5)
    assert codec.decode(codec.encode(frozen), Frozen).count == 3
    assert codec.decode(codec.encode(job), Job).first_step == 5


def test_attributes_that_are_not_fields_come_from_post_init() -> None:
    assert codec.decode(codec.encode(crawl()), Crawl).name == "EXAMPLE"


def test_an_index_built_by_post_init_refers_to_the_restored_parts() -> None:
    @dataclasses.dataclass
    class Index:
        crawls: list[Crawl]

        def __post_init__(self) -> None:
            self.by_site = {each.site: each for each in self.crawls}

    Index.__annotations__["crawls"] = list[Crawl]
    loaded = codec.decode(codec.encode(Index([crawl()])), Index)
    assert loaded.crawls == [crawl()]
    assert loaded.by_site["example"] is loaded.crawls[0]


def test_a_field_that_post_init_converts_stays_converted() -> None:
    @dataclasses.dataclass
    class Tags:
        names: Any

        def __post_init__(self) -> None:
            self.names = frozenset(self.names)

    assert codec.decode(codec.encode(Tags(["b", "a"])), Tags).names == frozenset("ab")


def test_fields_added_to_the_class_later_take_their_defaults() -> None:
    assert codec.decode(codec.encode({"site": "a", "done": ["p"]}), Crawl).done == ["p"]


class Extended(TypedDict):
    crawls: list[Crawl]


@pytest.mark.parametrize("kind", [Crawl, list[Crawl], dict[str, Crawl | None], Extended, Job, Point])
def test_a_field_that_a_class_does_not_have_is_never_dropped(kind: Any) -> None:
    """It may be of a subclass, or of a newer version of the program."""
    newer = {"site": "a", "done": [], "steps": 1, "later": 2}
    job = {"type": "Job", "jobName": "j", "crawls": {1: [newer]}, "firstStep": 1}
    states: dict[Any, Any] = {Crawl: newer, Extended: {"crawls": [newer]}, Job: job, Point: ["p", 1, 2, 3]}
    state = states.get(kind, [newer] if kind == list[Crawl] else {"a": newer})
    with pytest.raises(InvalidArgumentError, match=r"has no field ('later'|3), and would lose it"):
        codec.decode(codec.encode(state), kind)


def test_keys_that_a_typed_dict_does_not_name_stay() -> None:
    state = {"crawls": [crawl()], "later": {"a": 1}}
    assert codec.decode(codec.encode(state), Extended) == state


def test_a_saved_default_stays_if_the_class_changes_its_default() -> None:
    class Now(msgspec.Struct, omit_defaults=True):
        size: int = 10

    class Later(msgspec.Struct, omit_defaults=True):
        size: int = 20

    assert codec.decode(codec.encode(Now()), Later).size == 10


@dataclasses.dataclass
class Task:
    name: str


@dataclasses.dataclass
class Same(Task):
    """Has the fields of its base."""


@dataclasses.dataclass
class Payment(Task):
    amount: int


@dataclasses.dataclass
class Tree:
    value: Any = None
    left: Tree | None = None
    right: Tree | None = None


@dataclasses.dataclass
class Box(Generic[T]):
    inner: T


class Cat(msgspec.Struct, tag=True):
    name: str


class Dog(msgspec.Struct, tag=True):
    name: str


@dataclasses.dataclass
class Loose:
    """Its annotations are as people write them."""

    error: str = None  # type: ignore[assignment]
    percent: int = 0
    share: float = 0.0
    task: Task = None  # type: ignore[assignment]
    counts: defaultdict[str, int] = dataclasses.field(default_factory=lambda: defaultdict(int))
    lists: defaultdict[str, list[Task]] = dataclasses.field(default_factory=lambda: defaultdict(list))
    words: Counter[str] = dataclasses.field(default_factory=Counter)
    order: OrderedDict[str, Task] = dataclasses.field(default_factory=OrderedDict)
    tasks: list[Task | Payment] = dataclasses.field(default_factory=list)
    pets: dict[str, Cat | Dog | str] = dataclasses.field(default_factory=dict)
    place: Place | None = None
    box: Box[Task] | Box[int] | None = None
    tree: Tree | None = None
    frozen: set[Frozen] = dataclasses.field(default_factory=set)
    call: Callable[[int], str] | None = None
    due: datetime | date | UUID | bytes | None = None
    anything: Any = None
    some: list = dataclasses.field(default_factory=list)  # type: ignore[type-arg]


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"error": "none", "percent": 12.5, "share": 2**53 + 1, "task": Task("a")},
        {"percent": True, "share": False},
        {"counts": defaultdict(int, a=1), "lists": defaultdict(list, a=[Task("a")])},
        {"words": Counter("abba"), "order": OrderedDict(b=Task("b"), a=Task("a"))},
        {"tasks": [Task("a"), Payment("b", 5), Task("c")]},
        {"pets": {"a": Cat("a"), "b": Dog("b"), "c": "none"}},
        {"place": Place(crawl(), Point(1)), "box": Box(Task("a"))},
        {"box": Box(1), "tree": Tree(1, Tree(2, None, Tree(3)))},
        {"due": datetime(2024, 1, 1)},
        {"due": date(2024, 1, 1)},
        {"due": UUID(int=1)},
        {"due": b"soon"},
        {"frozen": {Frozen(0)}, "anything": {"a": [1, (2,)]}, "some": [1, {"a": None}]},
    ],
)
def test_everyday_states_are_restored_by_their_own_class(fields: dict[str, Any]) -> None:
    state = Loose(**fields)
    loaded = codec.decode(codec.encode(state, is_typed=True), Loose)
    if "anything" in fields:
        state.anything = {"a": [1, [2]]}  # a tuple comes back as a list
    assert loaded == state
    loaded.counts["new"] += 1
    loaded.lists["new"].append(Task("new"))


@pytest.mark.parametrize(
    ("state", "message"),
    [
        (Loose(task=Payment("a", 1)), r"can't save state: .* `Task` has no field 'amount'.* at `\$.task`"),
        (
            [Loose(anything=Task("a"))],
            r"state\[0\].anything: it is a Task, and would come back as a dict",
        ),
        ({"a": Loose(some=[1, Task("a")])}, r"state\['a'\].some\[1\]: it is a Task, and would come back as"),
        (Loose(anything={1, 2}), r"state.anything: it is a set, and would come back as a list"),
        (Loose(tasks=[Same("a")]), r"state.tasks\[0\]: it is a Same, and would come back as a Task"),
        (Loose(error=5), r"can't save state: .*Expected `str \| null`, got `int` - at `\$.error`"),
        (
            Loose(counts=defaultdict(list)),
            r"state.counts: it is defaultdict.* would come back as",
        ),
    ],
)
def test_a_state_that_its_own_class_can_not_restore_is_refused_on_saving(state: Any, message: str) -> None:
    with pytest.raises(InvalidArgumentError, match=message):
        codec.encode(state, is_typed=True)
    codec.decode(codec.encode(state))  # results of steps are plain data


def test_a_defaultdict_without_a_type_for_its_values_has_no_defaults() -> None:
    found = codec.decode(codec.encode({"a": 1}), defaultdict)
    assert (found, found.default_factory) == ({"a": 1}, None)


def test_a_deep_tree_of_a_union_takes_no_longer_than_its_size() -> None:
    tree: Any = Leaf(0)
    for _ in range(60):
        tree = Minus(tree, "-")
    assert codec.decode(codec.encode(tree, is_typed=True), Minus) == tree


def test_a_class_with_initvar_fields_is_refused_on_decoding() -> None:
    raw = codec.encode(Seeded(1), is_typed=True)
    assert codec.decode(raw) == {"size": 0}
    with pytest.raises(InvalidArgumentError, match="`InitVar` fields are not supported"):
        codec.decode(raw, Seeded)
