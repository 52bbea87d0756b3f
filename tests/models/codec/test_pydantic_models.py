"""Pydantic's models are saved wherever plain data is, and restored by their class."""

from __future__ import annotations

import enum
import subprocess
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, TypeVar
from uuid import UUID

import pytest
from pydantic import (
    AfterValidator,
    Base64Bytes,
    BaseModel,
    Field,
    HttpUrl,
    RootModel,
    SecretStr,
    computed_field,
)

import raftstate
from raftstate.errors import InvalidArgumentError
from raftstate.models.codec import codec

T = TypeVar("T")


class Size(enum.Enum):
    SMALL = 1


class Task(BaseModel):
    name: str


class Payment(Task):
    amount: int


class Cat(BaseModel, frozen=True):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel, extra="allow"):
    kind: Literal["dog"] = "dog"


class Box(BaseModel, Generic[T]):
    content: T


@dataclass
class Order:
    tasks: list[Task | Payment]
    first: Task | None = None


class Counting(BaseModel):
    count: Annotated[int, AfterValidator(lambda count: count + 1)]


class Everything(BaseModel, strict=True):
    user_id: UUID = Field(alias="userId")
    pets: list[Annotated[Cat | Dog, Field(discriminator="kind")]]
    order: Order
    size: Size
    price: Decimal
    tags: set[str]
    pair: tuple[int, bytes]
    times: tuple[datetime, datetime, date, timedelta]
    places: tuple[HttpUrl, Path, IPv4Address]
    coded: Base64Bytes
    by_number: dict[int, Task]
    anything: Any = None
    cache: int = Field(0, exclude=True)
    former: int = Field(0, deprecated=True)

    @computed_field
    def double(self) -> Decimal:
        return 2 * self.price


EVERYTHING = Everything(
    userId=UUID(int=7),
    pets=[Cat(), Dog(barks=True)],
    order=Order([Task(name="a"), Payment(name="b", amount=1)]),
    size=Size.SMALL,
    price=Decimal("1.10"),
    tags={"x", "y"},
    pair=(1, b"\xff"),
    times=(datetime(2030, 1, 1, tzinfo=UTC), datetime(2030, 1, 1), date(2030, 1, 1), timedelta(hours=1)),
    places=(HttpUrl("https://example.com/a"), Path("a/b"), IPv4Address("127.0.0.1")),
    coded=b"aGk=",
    by_number={1: Task(name="c")},
    anything={"a": [1, None]},
)


@pytest.mark.parametrize(
    ("state", "kind"),
    [
        (EVERYTHING, Everything),
        (Order([Payment(name="b", amount=1), Task(name="a")], Task(name="c")), Order),
        ({"a": [Task(name="a")]}, dict[str, list[Task]]),
        (Counting(count=1), Counting),
        (Box[Payment](content=Payment(name="b", amount=1)), Box[Payment]),
        (RootModel[list[Task]]([Task(name="a")]), RootModel[list[Task]]),
    ],
    ids=["everything", "in a dataclass", "in containers", "validator", "generic", "root"],
)
def test_a_model_comes_back_equal(state, kind):
    assert codec.decode(codec.encode(state, is_typed=True), kind) == state


class Plan(BaseModel):
    tasks: list[Task]


class Login(BaseModel):
    password: SecretStr


@pytest.mark.parametrize(
    ("state", "says"),
    [
        ({"a": Login(password="x")}, r"state\['a'\]: .*it has a SecretStr"),
        (Plan(tasks=[Payment(name="b", amount=1)]), "`Task` has no field 'amount'"),
        (Box(content=Task(name="a")), r"state\.content: it is a Task, and would come back as a dict"),
        (Box(content=object()), "it is a builtins.object"),
        (Box(content=2**70), r"can't save state\.content"),
        (Dog(born=date(2030, 1, 1)), r"state\.born: it is a date, and would come back as a str"),
        (Box[set[Cat]](content={Cat()}), "Pydantic can't dump it"),
        (Box[Iterable[int]](content=[1]), "it has an iterator"),
    ],
    ids=["secret", "subclass", "untyped", "object", "large", "extra", "set", "iterator"],
)
def test_a_model_that_would_not_come_back_is_refused(state, says):
    with pytest.raises(InvalidArgumentError, match=says):
        codec.encode(state, is_typed=True)


def test_plain_readers_get_the_fields_of_a_subclass_too():
    plan = Plan(tasks=[Payment(name="b", amount=1)])
    assert codec.decode(codec.encode(plan)) == {"tasks": [{"name": "b", "amount": 1}]}

    @dataclass
    class Urgent(Order):
        hours: int = 2

    assert codec.decode(codec.encode(Box[Order](content=Urgent([]))))["content"]["hours"] == 2


@pytest.mark.parametrize(
    ("saved", "says"),
    [
        ({"tasks": [{"name": 1}]}, r"valid string - at `\$\.tasks\[0\]\.name`"),
        ({"tasks": [{"name": "a", "due": 1}]}, "`Task` has no field 'due', and would lose it"),
    ],
)
def test_a_saved_state_that_does_not_fit_is_refused(saved, says):
    with pytest.raises(InvalidArgumentError, match=says):
        codec.decode(codec.encode(saved), Plan)


def test_every_model_of_the_store_takes_them(url):
    task, plain = Task(name="a"), {"name": "a"}
    with raftstate.connect(url, timeout=60) as store:
        with store.workflow("w").claim(ttl=600) as run:
            run.checkpoint(EVERYTHING, {"task": task})
            assert run.step("one", lambda: task) == run.events.append("done", task).data == plain
        assert store.workflow("w").restore(type=Everything).state == EVERYTHING
        assert store.conversation("c").append(task).content == store.queue("q").add(task).data == plain
        with store.session() as session:
            session["task"] = task
        with store.session(session.id) as session:
            assert session["task"] == plain


@pytest.mark.slow
def test_the_models_do_not_import_pydantic():
    program = "import sys; from raftstate.models import *; from raftstate.models.codec import codec;"
    program += "codec.encode([Step('a', 1, None, 1)]); print('pydantic' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "False\n"
