"""Fills the response classes of SDKs at random, and passes them through a step and a replay."""

from __future__ import annotations

import dataclasses
import enum
import importlib
import json
import pkgutil
import sys
import typing
import warnings
from collections import abc, defaultdict
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from decimal import Decimal
from functools import cache
from random import Random
from types import UnionType
from typing import Annotated, Any, Literal, NamedTuple, get_args, get_origin
from uuid import UUID

import pydantic

import raftstate
from raftstate.testing import JobDriver

_SCALARS: dict[Any, list[Any]] = {
    str: ["a", "12", "2026-01-01", "Grüße"],
    int: [0, 1, 1_700_000_000],
    float: [0.0, 0.5, 3],
    bool: [False, True],
    bytes: [b"", b"\xff\x00"],
    UUID: [str(UUID(int=7))],
    Decimal: ["1.10"],
    datetime: [datetime(2026, 1, 1, 23, 30, tzinfo=UTC).isoformat()],
    type(None): [None],
}
_ANYTHING = ["a", 1, None, [1, "b"], {"a": {"b": None}}]
_DEPTH_MAX = 6


def fill(hint: Any, random: Random, depth: int = 0) -> Any:
    """Return random data for a type, as a server would send them. Optional fields are often left out."""
    origin, args = get_origin(hint), get_args(hint)
    kind = origin or hint
    if hasattr(kind, "__value__"):
        return fill(kind.__value__, random, depth)
    if origin in (Annotated, typing.Required, typing.NotRequired):
        return fill(args[0], random, depth)
    if origin in (typing.Union, UnionType):
        return fill(random.choice(args), random, depth)
    if origin is Literal:
        return random.choice(args)
    if not isinstance(kind, type):
        return random.choice(_ANYTHING)
    if kind in _SCALARS or issubclass(kind, enum.Enum):
        return random.choice(_SCALARS.get(kind) or [each.value for each in kind])
    if (found := _fields(kind)) is not None:
        share = 0.6 if depth < _DEPTH_MAX else 0
        wanted = [(key, each) for key, each, is_required in found if is_required or random.random() < share]
        return {key: fill(each, random, depth + 1) for key, each in wanted}
    count = random.randrange(3) if depth < _DEPTH_MAX else 0
    if issubclass(kind, abc.Mapping):
        return {f"key {at}": fill(args[1] if args else Any, random, depth + 1) for at in range(count)}
    if issubclass(kind, abc.Iterable):
        return [fill(args[0] if args else Any, random, depth + 1) for _ in range(count)]
    return random.choice(_ANYTHING)


@cache
def _fields(kind: type) -> list[tuple[str, Any, bool]] | None:
    """Return the key and the type of each field, and whether it is required. None: it has no fields."""
    if issubclass(kind, pydantic.BaseModel):
        kind.model_rebuild(raise_errors=False)
        return [(it.alias or name, it.annotation, it.is_required()) for name, it in kind.model_fields.items()]
    if hasattr(kind, "construct_from"):  # as in Stripe's SDK
        found = [
            (name, each) for name, each in vars(kind).get("__annotations__", {}).items() if name.islower()
        ]
        return [(name, each, False) for name, each in found if not name.startswith("_")]
    if dataclasses.is_dataclass(kind):
        hints, missing = typing.get_type_hints(kind), dataclasses.MISSING
        public = [each for each in dataclasses.fields(kind) if each.init and not each.name.startswith("_")]
        return [(it.name, hints[it.name], it.default is it.default_factory is missing) for it in public]
    if hasattr(kind, "__required_keys__"):
        return [(key, it, key in kind.__required_keys__) for key, it in typing.get_type_hints(kind).items()]
    return None


class Sdk(NamedTuple):
    """`make` builds an instance from a server's data. `request` returns what the SDK would send of it."""

    classes: list[type]
    make: Callable[[Any, Any], Any]
    request: Callable[[Any], object]


def _classes_in(modules: list[str], is_wanted: Callable[[type], bool]) -> list[type]:
    found = {
        each
        for name in modules
        for each in vars(importlib.import_module(name)).values()
        if isinstance(each, type)
    }
    return sorted(filter(is_wanted, found), key=lambda each: (each.__module__, each.__qualname__))


def http_client(package: Any, answer: Callable[[Any], object]) -> Any:
    """Return an HTTP client for OpenAI's or Anthropic's SDK that sends nothing. `answer` gets each body."""
    httpx = sys.modules[package.DefaultHttpxClient.__mro__[1].__module__.partition(".")[0]]
    transport = httpx.MockTransport(lambda sent: httpx.Response(200, json=answer(json.loads(sent.content))))
    return package.DefaultHttpxClient(transport=transport)


def _openai() -> Sdk:
    import openai

    client = openai.OpenAI(api_key="none", http_client=http_client(openai, lambda body: body))
    modules = ["openai.types", "openai.types.chat", "openai.types.responses"]
    return Sdk(
        _classes_in(modules, lambda each: issubclass(each, openai.BaseModel)),
        lambda kind, data: kind.construct(**data),
        lambda value: client.responses.with_raw_response.create(
            model="m", input=[value]
        ).http_response.json(),
    )


def _anthropic() -> Sdk:
    import anthropic

    client = anthropic.Anthropic(api_key="none", http_client=http_client(anthropic, lambda body: body))

    def request(value: Any) -> object:
        messages = [{"role": "assistant", "content": [value]}]
        return client.messages.with_raw_response.create(
            model="m", max_tokens=1, messages=messages
        ).http_response.json()

    classes = _classes_in(["anthropic.types"], lambda each: issubclass(each, anthropic.BaseModel))
    return Sdk(classes, lambda kind, data: kind.construct(**data), request)


_adapter = cache(pydantic.TypeAdapter)


def _pydantic_ai() -> Sdk:
    def is_wanted(kind: type) -> bool:
        return dataclasses.is_dataclass(kind) and kind.__module__.startswith("pydantic_ai")

    return Sdk(
        _classes_in(["pydantic_ai.messages", "pydantic_ai.usage"], is_wanted),
        lambda kind, data: _adapter(kind).validate_python(data),
        lambda value: _adapter(type(value)).dump_python(value),
    )


def _langchain() -> Sdk:
    from langchain_core.messages import BaseMessage, convert_to_openai_messages

    packages = [
        importlib.import_module(f"langchain_core.{name}") for name in ("messages", "outputs", "documents")
    ]
    modules = [f"{it.__name__}.{each.name}" for it in packages for each in pkgutil.iter_modules(it.__path__)]

    def is_wanted(kind: type) -> bool:
        is_own = kind.__module__.startswith(tuple(modules)) and not kind.__name__.startswith("Base")
        return is_own and issubclass(kind, pydantic.BaseModel)

    def request(value: Any) -> object:
        return convert_to_openai_messages([value]) if isinstance(value, BaseMessage) else value.model_dump()

    return Sdk(_classes_in(modules, is_wanted), lambda kind, data: kind(**data), request)


def stripe_client(answer: Callable[[str], object]) -> Any:
    """Return a client of Stripe's SDK that sends nothing. `answer` gets each body."""
    import stripe

    class Http(stripe.HTTPClient):
        name = "none"

        def request(self, method, url, headers, post_data=None, **_):
            return json.dumps(answer(post_data)), 200, {}

    return stripe.StripeClient("none", http_client=Http())


def _stripe() -> Sdk:
    import stripe

    client = stripe_client(lambda body: {"sent": body})
    names = sorted(name for name in stripe._import_map if name[0].isupper() and not name.endswith("Service"))
    found = [getattr(stripe, name) for name in names]
    return Sdk(
        [each for each in found if isinstance(each, type) and getattr(each, "OBJECT_NAME", "list") != "list"],
        lambda kind, data: kind.construct_from(data, "none"),
        lambda value: client.v1.customers.create({"source": value, "metadata": value.to_dict()}).sent,
    )


SDKS = {
    "openai": _openai,
    "anthropic": _anthropic,
    "pydantic_ai": _pydantic_ai,
    "langchain_core": _langchain,
    "stripe": _stripe,
}


def state_of(value: Any) -> object:
    """Return all that a program can see of a value: also its classes, and which fields were set."""
    if isinstance(value, pydantic.BaseModel):
        fields = vars(value) | (value.model_extra or {})
        return type(value), state_of(fields), value.model_fields_set
    if dataclasses.is_dataclass(value):
        return type(value), {it.name: state_of(getattr(value, it.name)) for it in dataclasses.fields(value)}
    if hasattr(value, "construct_from"):
        return type(value), {key: state_of(value[key]) for key in value.to_dict()}
    if isinstance(value, dict):
        return {key: state_of(each) for key, each in value.items()}
    return (type(value), [*map(state_of, value)] if isinstance(value, list | tuple) else value)


def _values(sdk: Sdk, kind: type, random: Random, count: int) -> list[Any]:
    values = []
    for _ in range(20 * count):
        try:
            value = sdk.make(kind, fill(kind, random))
            sdk.request(value)
        except Exception:  # noqa: BLE001 - the SDK refuses these data, so draw others
            continue
        if len(values := [*values, value]) == count:
            break
    return values


def check_sdk(
    store: raftstate.Client, package: str, seed: int, classes: int | None, count: int
) -> Iterator[tuple[str, str, str]]:
    """Yield each class's name, its outcome and the reason. `classes`: how many to draw; None: all.

    The outcome is "same", "different", "refused", or "not filled" if the SDK has refused all random data.
    """
    with warnings.catch_warnings(action="ignore"):  # of deprecated fields, and of data that no server sends
        sdk, random = SDKS[package](), Random(seed)
        kinds = sdk.classes if classes is None else random.sample(sdk.classes, classes)
        values = [_values(sdk, kind, random, count) for kind in kinds]
        got: dict[int, list[list[Any]]] = defaultdict(list)

        @raftstate.job(name=package, retries=0)
        def pass_on(job: raftstate.JobContext, number: int) -> None:
            def answer(value):
                return value

            answer.__annotations__["return"] = kinds[number]
            got[number].append([job.step(f"ask {at}", answer, it) for at, it in enumerate(values[number])])
            job.sleep("until the replay", 60)

        jobs = [store.queue(pass_on).add(number) for number in range(len(kinds))]
        JobDriver().run(store, pass_on)
        for number, (kind, job) in enumerate(zip(kinds, jobs, strict=True)):
            job.refresh()
            given, *runs = (
                [(state_of(it), sdk.request(it)) for it in run] for run in (values[number], *got[number])
            )
            if job.status != "done":
                yield kind.__name__, "refused", job.error
            elif runs != [given, given]:
                yield kind.__name__, "different", f"{values[number]} came back as {got[number]}"
            else:
                yield kind.__name__, "same" if given else "not filled", ""
