"""Notes keep what the plain form drops: in jobs, workflows, agents and exports, and through a deploy."""

from dataclasses import dataclass
from datetime import date
from typing import Annotated, Any, NamedTuple

import msgpack
import pydantic
import pytest

import raftstate
from raftstate.errors import InvalidArgumentError
from raftstate.models.codec import codec
from raftstate.models.codec.note_bytes import apart, attach, detach
from raftstate.models.codec.shapes import shape_of
from raftstate.testing import JobDriver
from tests.system.values.sdks import http_client, stripe_client

CLOCK = {"hour": 0}


def in_future(hour: int) -> int:
    if hour <= CLOCK["hour"]:
        raise ValueError("it is past")
    return hour


class Gift(pydantic.BaseModel):
    hour: Annotated[int, pydantic.AfterValidator(in_future)]
    cents: Annotated[int, pydantic.AfterValidator(lambda euros: 100 * euros)] = 0
    card: str | None = None


@dataclass
class Approve:
    by: str


@dataclass
class Reject:
    by: str


class Case(pydantic.BaseModel):
    answer: Approve | Reject
    count: int = 0
    note: str | None = None


class OldBill(NamedTuple):
    cents: int
    tip: int = 0


class Bill(NamedTuple):
    cents: int
    discount: int = 0
    tip: int = 0


@pytest.fixture
def store(tmp_path):
    CLOCK["hour"] = 0
    with raftstate.connect(f"sqlite:///{tmp_path}/state.db", timeout=60) as store:
        yield store


def release(kind, value, seen):
    """Return a job and its child, which pass a value through all places, and the job's topic."""
    topic = raftstate.Topic("answer", kind)

    def load() -> kind:
        return value

    @raftstate.job(retries=0)
    def child(job: raftstate.JobContext, data: kind) -> kind:
        return data

    @raftstate.job(retries=0)
    def parent(job: raftstate.JobContext, data: kind) -> kind:
        early = [data, job.step("load", load), job.call("child", child, data), job.receive(topic)]
        job.sleep("deploy", 3_600)
        seen[:] = [*early, job.receive(topic, name="late")]
        return data

    return parent, child, topic


@pytest.mark.gate
@pytest.mark.parametrize("is_exported", [False, True])
@pytest.mark.parametrize(
    ("old_kind", "value", "kind", "expected"),
    [
        (OldBill, OldBill(1_000, 200), Bill, Bill(1_000, 0, 200)),
        (list[OldBill], [OldBill(1_000, 200)] * 300, list[Bill], [Bill(1_000, 0, 200)] * 300),
        (Reject, Reject("ann"), Approve | Reject, Reject("ann")),
    ],
    ids=["without a map", "large", "with a map"],
)
def test_each_value_of_a_job_survives_a_deploy(
    store, run, tmp_path, is_exported, old_kind, value, kind, expected
):
    seen = []
    parent, child, topic = release(old_kind, value, seen)
    job = store.queue(parent).add(value)
    job.send(topic, value)
    job.send(topic, value)
    JobDriver().run(store, parent, child, skip=0)
    url = f"sqlite:///{tmp_path}/{'copy' if is_exported else 'state'}.db"
    with raftstate.connect(url, timeout=60) as later:
        if is_exported:
            assert run("export", tmp_path / "all", "--url", f"sqlite:///{tmp_path}/state.db").code == 0
            assert run("import", tmp_path / "all", "--url", url).code == 0
        parent, child, _ = release(kind, None, seen)
        JobDriver().run(later, parent, child)
        assert [*seen, later.queue(parent).job(job.id).result()] == [expected] * 6
        assert later.queue("parent").job(job.id).data == codec.decode(codec.encode(value, as_fields=True))


@pytest.mark.gate
@pytest.mark.parametrize("is_from_outside", [False, True])
def test_data_and_messages_stay_as_they_were_first_validated(store, is_from_outside):
    topic, seen = raftstate.Topic("gift", Gift), []

    @raftstate.job(retries=0)
    def deliver(job: raftstate.JobContext, gift: Gift) -> None:
        seen.append([each.model_dump(exclude_unset=True) for each in (gift, job.receive(topic))])
        job.sleep("until then", 3_600)

    gift = {"hour": 1, "cents": 2} if is_from_outside else Gift(hour=1, cents=2)
    job = store.queue("deliver" if is_from_outside else deliver).add(gift)
    job.send("gift" if is_from_outside else topic, gift)
    JobDriver().run(store, deliver, skip=0)
    CLOCK["hour"] = 2
    JobDriver().run(store, deliver)
    assert seen == [[{"hour": 1, "cents": 200}] * 2] * 2


def test_the_check_of_a_dataclass_counts_only_for_data_from_outside(store):
    @dataclass
    class Offer:
        hour: int

        def __post_init__(self):
            in_future(self.hour)

    shape = shape_of(Offer, "data")
    raw = shape.encode(Offer(1), "data")
    CLOCK["hour"] = 2
    assert shape.decode(raw, "data").hour == 1
    with pytest.raises(InvalidArgumentError, match="it is past"):
        shape.decode(detach(raw)[0], "data")


@pytest.mark.parametrize(
    ("hint", "plain"), [(Approve | Reject, {"by": "a"}), (Case, {"answer": {"by": "a"}})]
)
def test_data_without_notes_that_fit_several_members_are_refused(hint, plain):
    with pytest.raises(
        InvalidArgumentError, match=r"fit `Approve` and `Reject`.*Read them with an annotation"
    ):
        shape_of(hint, "data").decode(codec.encode(plain), "data")


@pytest.mark.gate
def test_workflows_and_agents_keep_notes_through_changes_and_an_export(store, run, tmp_path):
    case, states = Case(answer=Reject("ann")), {"open": {"count": "open"}}
    store.workflow("w").checkpoint(case)
    store.agent("a", type=Case, states=states).send("count", case)
    store.agent("a", type=Case, states=states).send("count", {"count": 1})
    with raftstate.connect(url := f"sqlite:///{tmp_path}/copy.db", timeout=60) as copy:
        assert run("export", tmp_path / "all", "--url", f"sqlite:///{tmp_path}/state.db").code == 0
        assert run("import", tmp_path / "all", "--url", url).code == 0
        migrated = (
            copy.workflow("w", migrations=[lambda state: state | {"count": 1}]).restore(type=Case).state
        )
        for back in (migrated, copy.agent("a", type=Case).data()):
            assert (back.answer, back.count, back.model_fields_set) == (case.answer, 1, {"answer", "count"})


def test_an_agent_validates_only_the_new_fields_if_its_class_refuses_or_changes_the_old_ones(store):
    agent = store.agent("a", type=Gift, states={"open": {"set": "open"}})
    agent.send("set", {"hour": 1, "cents": 2})
    CLOCK["hour"] = 2
    agent.send("set", {"card": "Hi"})
    assert agent.data().model_dump() == {"hour": 1, "cents": 200, "card": "Hi"}
    with pytest.raises(InvalidArgumentError, match="it is past"):
        agent.send("set", {"hour": 2})


@pytest.mark.parametrize("size", [1, 15, 16, 65_535, 65_536])
def test_any_decoder_reads_the_plain_data_and_the_notes_come_off_whole(size):
    value = [[], "a", {}, [dict.fromkeys(range(size), b"\xc1notes"), Reject("ann")]]
    raw, plain = codec.encode(value, is_typed=True), codec.encode(value)
    assert msgpack.unpackb(raw, strict_map_key=False) == codec.decode(plain)
    assert raw != plain == detach(raw)[0]
    assert (attach(*detach(raw)), detach(plain)) == (raw, (plain, b""))


def test_the_notes_of_another_value_are_ignored():
    notes = apart(shape_of(OldBill, "data").encode(OldBill(1, 2), "data"))[1]
    assert notes
    assert attach(codec.encode([1, 3]), notes) == codec.encode([1, 3])


def test_the_methods_of_sdks_are_steps(store):
    openai, stripe = pytest.importorskip("openai"), pytest.importorskip("stripe")
    message, seen = {"role": "assistant", "content": '{"by": "ann"}'}, []
    answer = {"id": "a", "choices": [{"index": 0, "finish_reason": "stop", "message": message}]}
    chat = openai.OpenAI(api_key="none", http_client=http_client(openai, lambda _: answer)).chat.completions
    payments = stripe_client(lambda _: {"id": "cs_1", "object": "checkout.session", "metadata": {"a": "b"}})
    signed = pydantic.create_model("Signed", by=(str, ...))

    @raftstate.job(retries=0)
    def ask(job: raftstate.JobContext) -> None:
        created = job.step("create", chat.create, model="m", messages=[])
        parsed = job.step("parse", chat.parse, model="m", messages=[], response_format=signed)
        session = job.step("pay", payments.v1.checkout.sessions.create, {})
        seen.append((created.to_dict(), parsed.choices[0].message.parsed, type(session), session.metadata.a))
        job.sleep("until the replay", 60)

    job = store.queue(ask).add()
    JobDriver().run(store, ask)
    job.refresh()
    assert (job.error, seen) == (None, [(answer, signed(by="ann"), stripe.checkout.Session, "b")] * 2)


@dataclass
class Item:
    cents: int


@dataclass
class Basket:
    items: list[Item]

    def __post_init__(self):
        self.items[0].cents *= 100


class Cart(pydantic.BaseModel):
    items: list[Item]

    @pydantic.model_validator(mode="after")
    def in_cents(self):
        self.items[0].cents *= 100
        return self


class Trail(pydantic.BaseModel):
    items: dict[str, Annotated[Any, pydantic.AfterValidator(lambda marks: marks.append("seen") or marks)]]


@pytest.mark.parametrize("value", [Basket([Item(1)]), Cart(items=[Item(1)]), Trail(items={"a": []})])
def test_a_validator_that_changes_a_part_in_place_does_not_change_it_again(store, value):
    shape = shape_of(type(value), "data")
    store.workflow("w").checkpoint(value)
    assert shape.decode(shape.encode(value, "data"), "data") == value
    assert store.workflow("w").restore(type=type(value)).state == value


def test_a_validator_that_reads_the_input_gets_it_plain():
    class Day(pydantic.BaseModel):
        day: Annotated[date, pydantic.BeforeValidator(date.fromisoformat)]
        _year: int = 0

        @pydantic.model_validator(mode="after")
        def with_year(self):
            self._year = self.day.year
            return self

    shape = shape_of(Day, "data")
    assert shape.decode(shape.encode(Day(day="2026-01-02"), "data"), "data")._year == 2026


class Draft(pydantic.BaseModel):
    hour: int


class Order(pydantic.BaseModel):
    gift: Gift
    answer: Approve | Reject | None = None


def test_what_another_class_has_taken_is_not_taken_for_valid(store):
    store.workflow("w").checkpoint(Draft(hour=0))
    with pytest.raises(InvalidArgumentError, match="it is past"):
        store.workflow("w").restore(type=Gift)
    with pytest.raises(InvalidArgumentError, match="it is past"):
        shape_of(Order, "data").encode({"gift": Draft(hour=0)}, "data")
    agent = store.agent("a", type=Gift, states={"open": {"set": "open"}})
    with pytest.raises(InvalidArgumentError, match="it is past"):
        agent.send("set", Draft(hour=0))
    agent.send("set", pydantic.create_model("Form", hour=(str, ...))(hour="1"))
    assert agent.data().hour == 1


def test_an_agent_validates_what_was_changed_in_an_instance(store):
    agent = store.agent("a", type=Order, states={"open": {"set": "open"}})
    agent.send("set", Order(gift=Gift(hour=1, cents=2)))
    order = agent.data()
    order.gift.hour = 0
    for data in (order, {"gift": order.gift}):
        with pytest.raises(InvalidArgumentError, match="it is past"):
            agent.send("set", data)
    CLOCK["hour"], order = 2, agent.data()
    for order.answer in (Reject("ann"), None):
        agent.send("set", order)
        assert (agent.data(), order.gift.cents) == (order, 200)
