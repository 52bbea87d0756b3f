"""A typed time comes back in its zone."""

from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime, time, timedelta, timezone
from typing import Annotated, Any, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

import raftstate
from raftstate.models.codec import codec
from raftstate.models.codec.note_bytes import apart, attach, with_note
from raftstate.models.codec.shapes import PLAIN, shape_of
from raftstate.models.codec.type_notes import Note
from tests.models.queue.typed.running import run

BERLIN = ZoneInfo("Europe/Berlin")
NEW_YEAR = datetime(2030, 1, 1, 0, 30, tzinfo=BERLIN)
TIMES = [
    NEW_YEAR,
    datetime(2030, 10, 27, 2, 30, tzinfo=BERLIN),  # the clocks show this twice
    datetime(2030, 10, 27, 2, 30, tzinfo=BERLIN, fold=1),
    datetime(2030, 3, 31, 2, 30, tzinfo=BERLIN),  # the clocks skip this
    datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/London")),
    datetime(2030, 1, 1, tzinfo=timezone(-timedelta(hours=3, seconds=1))),
    datetime(2030, 1, 1, tzinfo=UTC),
    datetime(2030, 1, 1, fold=1),
    time(9, tzinfo=BERLIN),
    time(9, tzinfo=timezone(timedelta(hours=1))),
]


def holders(kind, at):
    """Yield types, each with a value that holds a time."""
    yield kind, at
    yield kind | str | None, at
    yield Annotated[kind, msgspec.Meta(title="at")], at
    yield list[kind], [at, at]
    yield tuple[int, kind], (1, at)
    yield frozenset[kind], frozenset([at])
    yield dict[int, kind | None], {1: at, 2: None}
    yield TypedDict("Row", {"at": kind}), {"at": at}
    root = pydantic.RootModel[list[kind]]
    yield root, root([at])
    for holder in (
        make_dataclass("Order", [("at", kind)]),
        NamedTuple("Order", [("at", kind)]),
        msgspec.defstruct("Order", [("at", kind)], rename={"at": "when"}),
        msgspec.defstruct("Order", [("at", kind)], array_like=True),
        pydantic.create_model("Order", at=(kind, ...)),
        pydantic.create_model("Order", at=(Annotated[kind, pydantic.BeforeValidator(lambda it: it)], ...)),
    ):
        yield holder, holder(at=at)
    if kind is datetime:
        yield Any, {"at": [at]}
        yield dict[str, Any], {"at": at}
        yield raftstate.ZonedDatetime, at


@pytest.mark.parametrize("at", TIMES, ids=repr)
def test_a_time_comes_back_as_it_was(at):
    for hint, value in holders(type(at), at):
        shape = shape_of(hint, "it")
        raw = attach(*apart(shape.encode(value, "it")))
        back = shape.decode(raw, "it")
        if type(at) is time and at.utcoffset():  # Pydantic has a class of its own for an offset
            assert back == value, hint
        else:
            assert repr(back) == repr(value), hint
        assert PLAIN.decode(raw, "it") == codec.decode(codec.encode(value, as_fields=True))


@pytest.mark.parametrize("hint", [datetime, Any])
@pytest.mark.parametrize("zone", [UTC, ZoneInfo("UTC"), timezone(timedelta(), "Z"), None])
def test_utc_costs_no_note(hint, zone):
    at = datetime(2030, 1, 1, tzinfo=zone)
    assert shape_of(hint, "it").encode(at, "it") == codec.encode(at)


def test_a_note_without_an_offset_counts_only_for_a_zoned_datetime():
    raw = with_note(codec.encode(NEW_YEAR), Note("datetime", {}, ["Europe/Berlin"]))
    zones = [shape_of(each, "it").decode(raw, "it").tzinfo for each in (datetime, raftstate.ZonedDatetime)]
    assert zones == [UTC, BERLIN]


def test_the_instant_counts_if_the_rules_of_a_zone_have_changed():
    raw = with_note(codec.encode(NEW_YEAR), Note("datetime", {}, ["Europe/Berlin", "7200.0"]))
    assert repr(shape_of(datetime, "it").decode(raw, "it")) == repr(NEW_YEAR)


@pytest.mark.parametrize("hint", [datetime, Any])
def test_a_zone_that_this_machine_lacks_is_an_error(hint):
    raw = with_note(codec.encode(NEW_YEAR), Note("datetime", {}, ["Mars/Olympus", "60.0"]))
    with pytest.raises(raftstate.InvalidArgumentError, match="Mars/Olympus"):
        shape_of(hint, "it").decode(raw, "it")


@dataclass
class Order:
    at: datetime = NEW_YEAR


class LateError(Exception):
    def __init__(self, at: datetime) -> None:
        super().__init__(at)
        self.at = at


async def test_each_value_of_a_job_keeps_its_zone_in_each_run(store):
    seen = set()
    topic = raftstate.Topic("at", datetime)

    def book() -> datetime:
        return NEW_YEAR

    def fail() -> None:
        raise LateError(NEW_YEAR)

    @raftstate.job
    async def child(job: raftstate.AsyncJobContext, at: datetime) -> datetime:
        return at

    @raftstate.job
    async def order(job: raftstate.AsyncJobContext, data: Order) -> datetime:
        try:
            await job.step("fail", fail)
        except LateError as error:
            seen.update([repr(error.at), *map(repr, error.args)])
        times = [data.at, await job.step("book", book), await job.step("lambda", lambda: NEW_YEAR)]
        times += [await job.receive(topic), await job.call("child", child, NEW_YEAR)]
        seen.update(map(repr, times))
        await job.sleep("a day", 86_400)
        return data.at

    job = await store.queue(order).add(Order())
    await job.send(topic, NEW_YEAR)
    await run(store, order, child)
    assert {*seen, repr(await job.result(0))} == {repr(NEW_YEAR)}


def test_checkpoints_and_agents_keep_the_zones_in_their_classes(sync_store):
    sync_store.workflow("w").checkpoint(Order())
    assert repr(sync_store.workflow("w").restore(type=Order).state) == repr(Order())
    agent = sync_store.agent("a", states={"open": {"move": "open"}}, type=Order)
    for at in TIMES[1:4]:
        agent.send("move", {"at": at})
        agent.send("move")
        assert repr(agent.data()) == repr(Order(at))
