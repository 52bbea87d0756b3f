"""Objects of libraries come back usable: rows of SQLModel, and parsed answers of OpenAI's SDK."""

from __future__ import annotations

import json

import pydantic
import pytest

from raftstate.errors import InvalidArgumentError
from raftstate.models.codec.shapes import result_shape, shape_of

sqlmodel = pytest.importorskip("sqlmodel", reason="pip install sqlmodel")
openai = pytest.importorskip("openai", reason="pip install openai")

from tests.integrations.dialogues.provider import Provider, call  # noqa: E402

pytestmark = pytest.mark.gate


class Order(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    status: str = "new"
    cents: int = sqlmodel.Field(default=0, alias="amount")


class Draft(Order):
    pass


class Account(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    name: str = ""
    changed: str | None = sqlmodel.Field(default=None, sa_column_kwargs={"onupdate": sqlmodel.func.now()})
    version: int = sqlmodel.Field(default=0, sa_column_kwargs={"onupdate": sqlmodel.text("version + 1")})

    def __init__(self, first, last):
        super().__init__(name=f"{first} {last}")


class Page(pydantic.BaseModel):
    orders: list[Order]


class Invoice(pydantic.BaseModel):
    cents: int


def round_trip(shape, value):
    return shape.decode(shape.encode(value, "result"), "the result")


@pytest.fixture
def session():
    engine = sqlmodel.create_engine("sqlite://")
    Order.metadata.create_all(engine)
    with sqlmodel.Session(engine) as session:
        session.add(Order(id=7, status="paid", amount=5))
        session.commit()
        yield session
    engine.dispose()


@pytest.mark.parametrize("place", ["alone", "list", "model", "json"])
def test_a_row_can_be_changed_and_saved(session, place):
    row = session.get(Order, 7)
    back = {
        "alone": lambda: round_trip(shape_of(Order, "it"), row),
        "list": lambda: round_trip(shape_of(list[Order], "it"), [row])[0],
        "model": lambda: round_trip(shape_of(Page, "it"), Page(orders=[row])).orders[0],
        "json": lambda: shape_of(Order, "it").convert({"id": 7, "status": "paid", "cents": 5}, "it"),
    }[place]()
    back.status = "shipped"
    session.merge(back)
    session.commit()
    assert [(it.status, it.cents) for it in session.exec(sqlmodel.select(Order))] == [("shipped", 5)]


def test_a_row_that_a_commit_has_emptied_is_refused_with_advice(session):
    row = session.get(Order, 7)
    session.commit()
    with pytest.raises(InvalidArgumentError, match=r"session\.refresh"):
        shape_of(Order, "it").encode(row, "result")


def test_a_row_comes_back_without_a_call_of_its_own_init(session):
    session.add(round_trip(shape_of(Account, "it"), Account("Ann", "Lee")))
    session.commit()
    assert session.exec(sqlmodel.select(Account.name)).all() == ["Ann Lee"]


def test_a_row_comes_back_though_the_database_has_set_a_column_anew(session):
    session.add(row := Account("Ann", "Lee"))
    session.flush()
    row.name = "Ann Day"
    session.flush()
    back = round_trip(shape_of(Account, "it"), row)
    assert (back.id, back.name) == (1, "Ann Day")
    session.merge(back)
    session.commit()
    assert session.exec(sqlmodel.select(Account.changed)).one() is not None
    assert session.exec(sqlmodel.select(Account.version)).one() == 1


def test_a_subclass_of_a_table_comes_back_though_it_is_not_mapped():
    back = round_trip(shape_of(Draft, "it"), Draft.model_construct(id=1, status="paid", cents=5))
    assert (type(back), vars(back)["status"]) == (Draft, "paid")


def asked(path, answer, **request):
    """Return an answer of a `parse` method, as a step returns it."""
    with (
        Provider(answer) as provider,
        openai.OpenAI(base_url=provider.client.base_url, api_key="fake") as client,
    ):
        parse = (client.responses if path == "responses" else client.chat.completions).parse
        request |= {"model": "m", "input": "Hi"} if path == "responses" else {"model": "m", "messages": []}
        return round_trip(result_shape(parse, (), "it", request), parse(**request))


@pytest.mark.parametrize("option", ["text_format", "parse_as"])
def test_a_parsed_response_has_its_object(option):
    answer = asked("responses", [json.dumps({"cents": 7})], **{option: Invoice})
    assert answer.output_parsed == Invoice(cents=7)


def test_parsed_calls_have_the_objects_of_their_tools():
    calls, tools = [call("Invoice", cents=7)], [openai.pydantic_function_tool(Invoice)]
    assert asked("responses", calls, tools=tools).output[0].parsed_arguments == Invoice(cents=7)
    [made] = asked("chat", calls, tools=tools).choices[0].message.tool_calls
    assert made.function.parsed_arguments == Invoice(cents=7)
