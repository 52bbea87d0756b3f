from __future__ import annotations

import dataclasses
import enum
import math
from array import array
from collections import Counter
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgpack  # type: ignore[import-untyped]
import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.models.codec import codec
from raftstate.models.codec.note_bytes import detach


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class NoDate(datetime):
    """Like pandas.NaT: an instance of datetime without a date."""

    year = month = day = property(lambda self: math.nan)  # type: ignore[assignment]


class Precise(datetime):
    """Like pandas.Timestamp: a datetime with nanoseconds."""

    __hash__ = datetime.__hash__

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Precise) and super().__eq__(other)


class Still(datetime):
    """Like the class that freezegun or time-machine puts in place of datetime: now() is always the same."""

    @classmethod
    def now(cls, tz: Any = None) -> Still:
        return cls(2026, 1, 2, 3, 4, 5, tzinfo=tz)


NO_DATE = NoDate(1, 1, 1)
KEYS = st.text(max_size=4) | st.integers(-(2**63), 2**64 - 1) | st.binary(max_size=4)
PLAIN = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False)
    | st.text()
    | st.binary(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(KEYS, inner, max_size=4),
    max_leaves=12,
)
on_a_busy_machine = settings(max_examples=50, deadline=None, suppress_health_check=[HealthCheck.too_slow])
TEXT = st.text(st.characters(exclude_categories=()), max_size=4)
ZONES = st.sampled_from([None, ZoneInfo("Europe/Berlin"), ZoneInfo("Australia/Lord_Howe")]) | st.timedeltas(
    timedelta(hours=-23), timedelta(hours=23)
).map(timezone)
ANYTHING = st.recursive(
    st.integers()
    | st.floats()
    | TEXT
    | st.datetimes(timezones=ZONES, allow_imaginary=False)
    | st.uuids()
    | st.dates()
    | st.decimals()
    | st.sampled_from([NO_DATE, Precise(2024, 1, 1), Still.now(), bytearray(b"a"), {1}, Color.RED, 1j]),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(TEXT | st.integers(), inner, max_size=4),
    max_leaves=8,
)
# The codec converts these to UTC, where `fold` has no meaning, so it is not kept.
TIMED = st.datetimes() | st.datetimes().map(lambda at: at.replace(tzinfo=UTC, fold=0)) | st.uuids()


@dataclasses.dataclass
class Step:
    at: datetime
    id: UUID
    raw: bytes
    color: Color
    seen: set[int]
    price: Decimal
    day: date
    parts: list[Step]


class Job(msgspec.Struct):
    name: str
    step: Step
    none: None = None


@pytest.mark.gate
@settings(max_examples=50)
@given(PLAIN)
def test_json_like_data_and_bytes_come_back_as_they_were(state: Any) -> None:
    assert codec.decode(codec.encode(state)) == state


@pytest.mark.gate
@given(PLAIN)
def test_the_msgpack_library_reads_the_same_state(state: Any) -> None:
    assert msgpack.unpackb(codec.encode(state), strict_map_key=False) == state


@pytest.mark.gate
@given(st.lists(TIMED) | st.dictionaries(st.text(), st.lists(TIMED)))
def test_datetimes_and_uuids_come_back_with_their_types(state: Any) -> None:
    loaded = codec.decode(codec.encode(state))
    assert loaded == state
    assert repr(loaded) == repr(state)


def comparable(value: Any) -> Any:
    """Normalize a value, so that two values compare equal if the codec treats them as equal."""
    if isinstance(value, datetime) and value.utcoffset() is not None:
        return value.astimezone(UTC)
    if isinstance(value, enum.Enum):
        return value.value
    if isinstance(value, float | Decimal):
        return repr(value)
    if isinstance(value, dict):
        return {key: comparable(item) for key, item in value.items()}
    if isinstance(value, list):
        return [comparable(item) for item in value]
    if dataclasses.is_dataclass(value):
        return {field.name: comparable(getattr(value, field.name)) for field in dataclasses.fields(value)}
    return value


@pytest.mark.gate
@on_a_busy_machine
@given(ANYTHING)
def test_every_state_that_can_be_encoded_decodes_to_the_same_state(state: Any) -> None:
    try:
        raw = codec.encode(state)
    except InvalidArgumentError:
        return
    assert comparable(codec.decode(raw)) == comparable(state)


@dataclasses.dataclass
class Everything:
    """Has a field of each type whose values the codec converts."""

    at: datetime
    time: time
    span: timedelta
    day: date
    price: Decimal
    colors: set[Color]
    names: frozenset[str]
    by_color: dict[Color, float]
    by_day: dict[date, int]
    pairs: list[tuple[int, bytes]]
    raw: bytearray


EVERYTHING = st.builds(
    Everything,
    at=st.datetimes(timezones=ZONES, allow_imaginary=False) | st.just(Still.now()),
    time=st.times(timezones=ZONES),
)


@pytest.mark.slow
@on_a_busy_machine
@given(EVERYTHING)
def test_every_state_that_can_be_encoded_decodes_to_its_own_type(state: Everything) -> None:
    try:
        raw = codec.encode(state)
    except InvalidArgumentError:
        return
    assert detach(codec.encode(state, is_typed=True))[0] == raw
    assert comparable(codec.decode(raw, Everything)) == comparable(state)


@pytest.mark.parametrize(("fold", "hour", "minute"), [(0, 14, 30), (1, 15, 0)])
def test_a_time_that_occurs_twice_can_be_saved_in_a_class(fold: int, hour: int, minute: int) -> None:
    at = datetime(2008, 4, 6, 1, 30, tzinfo=ZoneInfo("Australia/Lord_Howe"), fold=fold)
    state = dataclasses.make_dataclass("Meeting", [("at", datetime), ("day", date)])(at, at.date())
    back = codec.decode(codec.encode(state, is_typed=True), type(state))
    assert back.at.astimezone(UTC) == datetime(2008, 4, 5, hour, minute, tzinfo=UTC)


def test_an_aware_datetime_comes_back_as_the_same_instant_in_utc() -> None:
    at = datetime(2024, 5, 1, 12, tzinfo=timezone(timedelta(hours=5)))
    loaded = codec.decode(codec.encode(at))
    assert (loaded, loaded.tzinfo) == (at, UTC)


def test_a_tuple_comes_back_as_a_list() -> None:
    assert codec.decode(codec.encode({"a": (1, (UUID(int=1),))})) == {"a": [1, [UUID(int=1)]]}


def test_records_decode_to_dicts_or_to_the_type_asked_for() -> None:
    inner = Step(
        datetime(2024, 1, 1), UUID(int=7), b"\x00", Color.RED, {2, 1}, Decimal("1.50"), date(2024, 1, 2), []
    )
    job = Job("j", dataclasses.replace(inner, parts=[inner]))
    raw = codec.encode(job)
    assert codec.decode(raw, Job) == job
    plain = codec.decode(raw)["step"]["parts"][0]
    assert plain == {
        "at": datetime(2024, 1, 1),
        "id": UUID(int=7),
        "raw": b"\x00",
        "color": "red",
        "seen": [1, 2],
        "price": "1.50",
        "day": "2024-01-02",
        "parts": [],
    }


def test_decoding_to_the_wrong_type_names_the_type() -> None:
    with pytest.raises(InvalidArgumentError, match=r"is not a .*Job.*: Expected `object`, got `int`"):
        codec.decode(codec.encode(1), Job)


def test_the_same_state_gives_the_same_bytes() -> None:
    assert (
        codec.encode({"a": 1, "b": [1, 2]})
        == codec.encode({"a": 1, "b": [1, 2]})
        == b"\x82\xa1a\x01\xa1b\x92\x01\x02"
    )


class Plain:
    pass


@dataclasses.dataclass
class Holder:
    inner: Any


class Pair(msgspec.Struct, array_like=True):
    first: int | msgspec.UnsetType = msgspec.UNSET
    second: int = 5


@dataclasses.dataclass
class Bag(dict[str, int]):
    size: int = 0


@pytest.mark.parametrize(
    ("state", "message"),
    [
        (
            {"a": [1, {"b": {1, 2}}]},
            r"can't save state\['a'\]\[1\]\['b'\]: it is a builtins.set; save a sorted list",
        ),
        ([Plain()], r"can't save state\[0\]: it is a .*Plain; convert it to a dict, list or str"),
        ({"x": bytearray(b"a")}, r"can't save state\['x'\]: it is a builtins.bytearray; save bytes"),
        ({"x": Counter()}, r"can't save state\['x'\]: it is a collections.Counter"),
        ({"x": Decimal(1)}, r"can't save state\['x'\]: it is a decimal.Decimal"),
        ({(1, 2): 1}, "it has keys of type tuple; str, int and bytes are allowed"),
        ({True: 1}, "it has keys of type bool"),
        (2**64, "can't save state: can't serialize ints"),
        ({"a": [1, 2**64]}, r"can't save state\['a'\]\[1\]: can't serialize ints .*convert it to a str"),
        ("\ud800", "not valid Unicode"),
        ([{"k": "\ud800"}], r"can't save state\[0\]\['k'\]: .* is not valid Unicode"),
        (Job, r"can't save state: it is a "),
        (array("d", [1.5]), r"can't save state: it is a array.array; save its tolist\(\)"),
        ({"due": NO_DATE}, r"can't save state\['due'\]: it is a .*NoDate; it has no date; save None"),
        ([Precise(2024, 1, 1)], r"can't save state\[0\]: .* more precise than a datetime; round it"),
        ([datetime(1, 1, 1, tzinfo=timezone(timedelta(hours=5)))], r"can't save state\[0\]: .*out of range"),
        (Holder([{"due": NO_DATE}]), r"can't save state\.inner\[0\]\['due'\]: it is a .*NoDate"),
        (Holder([Holder(2**64)]), r"can't save state\.inner\[0\]\.inner: can't serialize ints"),
        (Holder(time(1, tzinfo=timezone(timedelta(seconds=1)))), r"state\.inner: .* its offset has seconds"),
        (Holder({Color.RED: 1, "red": 2}), r"state\.inner: its keys .* and 'red' would both be 'red'"),
        (Holder({Color.RED, "red"}), r"state\.inner: elements of this set would come back as one"),
        (Pair(msgspec.UNSET, 7), r"can't save state: .*Pair; .* needs its field 'first'; set it"),
        (Holder(Bag()), r"can't save state\.inner: it is a .*Bag; it has both fields and a content"),
        (Holder(Plain()), r"can't save state\.inner: it is a .*Plain"),
    ],
)
def test_a_state_that_would_not_decode_to_the_same_is_refused_on_encoding(state: Any, message: str) -> None:
    with pytest.raises(InvalidArgumentError, match=message):
        codec.encode(state)


def test_a_state_that_contains_itself_is_refused() -> None:
    state: list[Any] = [1, "x"]
    state.append(state)
    with pytest.raises(InvalidArgumentError, match="nested too deeply, or holds itself"):
        codec.encode(state)


@pytest.mark.parametrize("raw", [b"", b"\xc1", b"\x92\x01", b"\xd4\x63\x00", b"\xd4\x02\x00"])
def test_damaged_bytes_are_refused(raw: bytes) -> None:
    with pytest.raises(DataLossError, match="not readable"):
        codec.decode(raw)


def test_only_the_requested_keys_are_decoded() -> None:
    state = {"a": [1, {"at": datetime(2024, 5, 1, tzinfo=UTC)}], 2: UUID(int=7), b"b": None, "junk": "x"}
    raw = codec.encode(state)
    assert codec.decode(raw, keys=[2, "a", b"b", "none"]) == {key: state[key] for key in ("a", 2, b"b")}
    # Values of other keys are skipped, even if they can't be decoded.
    unknown = msgspec.msgpack.encode({"a": 1, "later": msgspec.msgpack.Ext(99, b"")})
    assert codec.decode(unknown, keys=["a"]) == {"a": 1}
    with pytest.raises(DataLossError, match="extension type 99 is unknown"):
        codec.decode(unknown, keys=["later"])
    with pytest.raises(InvalidArgumentError, match="only a dict has keys, and the saved state is not a dict"):
        codec.decode(codec.encode([1]), keys=["a"])
