"""Results of tools, one for each way in which storing could change what a model reads."""

from collections import deque
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from enum import Enum
from math import inf, nan
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import BaseModel, Field, RootModel, SecretStr, computed_field, field_serializer
from pydantic.alias_generators import to_camel

from tests.integrations.dialogues.provider import call


class Order(BaseModel, alias_generator=to_camel):
    order_id: int = 7


class Receipt(BaseModel):
    """Its JSON doesn't validate as it."""

    cents: int = Field(serialization_alias="amount")
    card: str = Field("4242", exclude=True)
    pin: SecretStr = SecretStr("1234")

    @field_serializer("cents")
    def in_euros(self, cents: int) -> str:
        return f"{cents / 100} €"

    @computed_field(alias="isPaid")
    def is_paid(self) -> bool:
        return True


class Reading(BaseModel, ser_json_inf_nan="constants", ser_json_bytes="hex"):
    value: float = inf
    raw: bytes = b"\xff"


@dataclass
class Parcel:
    order: Order


RESULTS = {
    "alias": Order(orderId=8),
    "nested aliases": [{"last": Order()}, Parcel(Order())],
    "serializers": Receipt(cents=5),
    "own configuration": Reading(),
    "root": RootModel[None](None),
    "none": None,
    "empty list": [],
    "empty tuple": (),
    "collections": {"tuple": ("a", 1), "set": {1}, "deque": deque([1])},
    "keys": {1: "number", "1": "text", None: "none"},
    "nan": nan,
    "numbers": [inf, 1.0, 1e22, 10**30, Decimal("1.10"), True],
    "bytes": b"\xff\xfe",
    "texts": [UUID(int=1), Enum("Size", {"L": "large"}).L, "é\0", '{"a": 1}'],
    "times": [datetime(2030, 1, 2, tzinfo=ZoneInfo("Asia/Tokyo")), timedelta(days=1)],
    "like a file": {"kind": "image-url", "url": "https://shop.example/a.png", "media_type": "image/png"},
}
LOOK_UP_ALL = [call("look_up", name=name) for name in RESULTS]


async def look_up(name: str):
    return RESULTS[name]
