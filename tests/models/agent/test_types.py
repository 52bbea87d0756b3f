"""An agent's data is read as it was sent, or it is refused."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Annotated, Any, TypedDict

import attrs
import pytest
from pydantic import AfterValidator, AliasChoices, BaseModel, Field, create_model

from raftstate.errors import FailedPreconditionError, InvalidArgumentError
from raftstate.models import AsyncAgent
from tests.models.memory_store import MemoryStore


def agent_of(kind, store=None):
    return AsyncAgent(store or MemoryStore(), "a", states={"on": {"set": "on"}}, type=kind)


class Price(BaseModel):
    cents: Annotated[int, AfterValidator(lambda euros: 100 * euros)]


class Note(BaseModel):
    about: Any = None


class Login(BaseModel):
    token: str = Field(exclude=True)


@dataclass
class Cat:
    name: str


@dataclass
class Dog:
    name: str


@dataclass
class Home:
    pet: Cat | Dog


@attrs.define
class Amount:
    value: int = attrs.field(validator=attrs.validators.ge(0))


@dataclass
class Bill:
    amounts: list[Amount]


@pytest.mark.parametrize(
    ("kind", "data", "says"),
    [
        (Login, {"token": "x"}, "Field required"),
        (Note, Note(about=date(2030, 1, 1)), "would come back as a str"),
        (Bill, {"amounts": [{"value": -1}]}, "'value' must be >= 0"),
    ],
    ids=["excluded", "untyped", "attrs"],
)
async def test_data_that_would_change_or_that_its_class_refuses_is_refused(kind, data, says):
    agent = agent_of(kind)
    with pytest.raises(InvalidArgumentError, match=says):
        await agent.send("set", data)
    assert (await agent.data(), (await agent.stats()).invalid) == (None, 1)


@pytest.mark.parametrize("extra", ["allow", "forbid", "ignore"])
async def test_a_key_may_be_an_alias(extra):
    class User(BaseModel, extra=extra):
        user_id: int = Field(alias="userId")
        name: str = Field(validation_alias=AliasChoices("nick", "login"))

    agent = agent_of(User)
    await agent.send("set", {"userId": 1, "nick": "ann"})
    await agent.send("set", {"userId": 2, "login": "bob"})
    assert (await agent.status()).data == {"user_id": 2, "name": "bob"}


@dataclass
class Raw:
    body: bytes


@dataclass
class Text:
    body: str


class Slot(TypedDict):
    at: datetime


MOMENT, AS_TEXT = datetime(2030, 1, 1, tzinfo=UTC), "2030-01-01T00:00:00Z"


@pytest.mark.parametrize(
    ("hint", "sent", "read"),
    [
        (Raw | Text, {"body": "text"}, Text("text")),
        (tuple[datetime, ...], [AS_TEXT], (MOMENT,)),
        (tuple[str, datetime], [AS_TEXT, AS_TEXT], (AS_TEXT, MOMENT)),
        (Sequence[datetime], [AS_TEXT], [MOMENT]),
        (Annotated[datetime, "when"], AS_TEXT, MOMENT),
        (Slot, {"at": AS_TEXT}, {"at": MOMENT}),
        (dict[int, str], {"1": "one"}, {1: "one"}),
    ],
    ids=["union", "tuple", "pair", "sequence", "annotated", "typed dict", "keys"],
)
async def test_the_class_reads_the_json_that_its_schema_has_accepted(hint, sent, read):
    store = MemoryStore()
    typed = agent_of(make_dataclass("Data", [("value", hint)]), store)
    await typed.declare()
    await AsyncAgent(store, "a").send("set", {"value": sent})
    assert (await typed.data()).value == read


@pytest.mark.parametrize(
    "make",
    [
        lambda name, **fields: dataclass(
            type(name, (), {"__annotations__": fields, "__module__": min(fields)})
        ),
        lambda name, **fields: create_model(f"With_{min(fields)}", item=create_model(name, **fields)),
    ],
    ids=["dataclasses", "models"],
)
async def test_a_schema_tells_classes_of_one_name_apart(make):
    store, one, other = MemoryStore(), make("Item", price=int), make("Item", text=str)
    await agent_of(make_dataclass("Data", [("one", one), ("other", other)]), store).declare()
    data = {"one": {"price": 1}, "other": {"text": "x"}}
    if issubclass(one, BaseModel):
        data = {key: {"item": each} for key, each in data.items()}
    assert (await AsyncAgent(store, "a").send("set", data)).data == data


async def test_no_schema_makes_a_request():
    asked = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            asked.append(self.path)
            self.send_error(404)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        url = f"http://127.0.0.1:{server.server_port}/"
        try:
            for schema in (
                {"$ref": url},
                {"$dynamicRef": url + "#x"},
                {"$id": url, "$ref": "other.json"},
                {"$schema": url, "$ref": url},
                {"$schema": "http://json-schema.org/draft-04/schema#", "$ref": url},
                {"allOf": [{"$schema": "http://json-schema.org/draft-07/schema#", "$ref": url}]},
                {"unevaluatedProperties": False, "$ref": url},
            ):
                store = MemoryStore()
                await agent_of(schema, store).declare()
                with pytest.raises(FailedPreconditionError, match="which is not in it"):
                    await AsyncAgent(store, "a").send("set", {"number": 1})
        finally:
            server.shutdown()
    assert asked == []


async def test_a_broken_schema_gets_a_clear_error():
    with pytest.raises(InvalidArgumentError, match="no valid JSON Schema"):
        agent_of({"$schema": 7})
    with pytest.raises(FailedPreconditionError, match="refers to itself"):
        await agent_of({"$ref": "#"}).send("set", 1)
