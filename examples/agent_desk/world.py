"""The types, and stand-ins for the model's mind, the bank and the mail. Each effect prints a line."""

import asyncio
import os
from collections.abc import AsyncIterator
from datetime import datetime
from decimal import Decimal
from typing import Literal

from pydantic import BaseModel


class Turn(BaseModel):
    """A customer's message."""

    customer: str
    message_id: str
    text: str


class Subscription(BaseModel):
    """What a customer pays each month, and when the next payment is due."""

    customer: str
    price: Decimal
    due: datetime


class Billing(BaseModel):
    """An event from the payment provider's webhook."""

    kind: Literal["card_updated", "seats_added", "cancelled"]
    amount: Decimal = Decimal(0)


class Receipt(BaseModel):
    """A payment."""

    id: str
    amount: Decimal


class DeclinedError(Exception):
    """The bank has refused a card."""


declined: set[str] = set()
"""The customers whose cards fail."""


def next_month(at: datetime) -> datetime:
    return at.replace(year=at.year + at.month // 12, month=at.month % 12 + 1, day=min(at.day, 28))


async def invoices(customer: str) -> list[Receipt]:
    print(f"invoices: {customer}", flush=True)
    return [Receipt(id=id, amount=Decimal("19.90")) for id in ("a", "b")]


async def credit(customer: str, amount: Decimal, key: str) -> str:
    print(f"credit: {customer} {amount} {key}", flush=True)
    return f"credited {amount}"


async def charge(customer: str, amount: Decimal, key: str) -> Receipt:
    if customer in declined:
        raise DeclinedError("insufficient funds")
    print(f"charge: {customer} {amount} {key}", flush=True)
    return Receipt(id=key, amount=amount)


async def send_mail(customer: str, text: str) -> None:
    print(f"mail: {customer} {text}", flush=True)


def decide(prompts: list[str], results: list[str]) -> tuple[str, tuple[str, str] | None]:
    """Return the model's text, and the tool to call with its arguments. `results`: those of this turn."""
    print(f"model: {prompts[-1]} {len(results)}", flush=True)
    if "twice" in prompts[-1] and not results:
        return "Let me look.", ("invoices", "{}")
    if len(results) == 1:
        return "I will ask for a credit.", ("grant_credit", '{"amount": "19.90"}')
    news = results[-1] if results else "Hello"
    return f"Answer {len(prompts)}: {news}. Is there anything else that I can do for you today?", None


async def words(text: str) -> AsyncIterator[str]:
    """Yield a text word by word, every PACE seconds."""
    for number, word in enumerate(text.split(" ")):
        await asyncio.sleep(float(os.environ.get("PACE", "0.2")))
        yield f" {word}" if number else word
