"""Pydantic's models in the codec: saved as their `model_dump()`, and restored by their own validation.

A program that has a model has imported Pydantic already. It is imported only for a class that nothing else
can store, such as `Path`.
"""

from __future__ import annotations

import inspect
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, Literal, get_args, get_origin

import msgspec

from raftstate._util.private_names import PrivateNames, require
from raftstate.models.codec.fields import fields, is_record

_AS_TEXT = ("pydantic", "pathlib", "ipaddress", "fractions", "zoneinfo", "re")
"""The modules of values that Pydantic writes as text and reads again, such as URLs and paths."""
_BASE_MODEL = PrivateNames(
    "pydantic",
    "pydantic.main",
    "BaseModel.__pydantic_decorators__.model_serializers BaseModel.__pydantic_decorators__.model_validators"
    " BaseModel.__pydantic_root_model__ BaseModel.__pydantic_validator__",
    words="__pydantic_extra__ __pydantic_generic_metadata__ __pydantic_post_init__",
)


@lru_cache(maxsize=1_024)
def is_model_class(kind: Any) -> bool:
    """Return whether this is a subclass of Pydantic's `BaseModel`."""
    base = getattr(sys.modules.get("pydantic.main"), "BaseModel", None)
    return isinstance(kind, type) and base in kind.__mro__ and require(_BASE_MODEL)


def is_model(value: object) -> bool:
    """Return whether the value is an instance of such a class."""
    kind: Any = type(value)
    return is_model_class(kind)


def dump_model(model: Any) -> object:
    """Return a model as Python's own types, with its fields by their names.

    Raises:
        ValueError: it has a secret or an iterator, or Pydantic can't dump it.
    """
    try:
        dump = model.model_dump(by_alias=False, round_trip=True, warnings=False)
    except TypeError as error:
        raise ValueError(
            f"Pydantic can't dump it ({error}); save its models in a list, not in a set or as keys"
        ) from None
    return _fix_dump(model, dump)


def _fix_dump(value: Any, dump: Any) -> object:
    """Return a dump with the fields that Pydantic has cut off, and with URLs, paths and the like as text."""
    if is_model(value) and _is_table(type(value)) and _is_expired(value):
        raise ValueError(
            f"a commit has emptied this {type(value).__name__}. Call `session.refresh(row)` before you return"
            " it, or give the session `expire_on_commit=False`"
        )
    if is_model(value) and is_sdk_class(value.__class__) and isinstance(dump, dict):
        dump = values_of(value) | dump  # an SDK excludes a field only to keep it out of its requests
    if _is_dumped_as_base(value, dump):
        return dump_model(value) if is_model(value) else value
    if isinstance(dump, dict):
        return {key: _fix_dump(_part(value, key), part) for key, part in dump.items()}
    if isinstance(dump, list | tuple | deque):
        parts = _items(value, len(dump))
        return [_fix_dump(part, each) for part, each in zip(parts, dump, strict=True)]
    if isinstance(dump, set | frozenset):
        return {each if isinstance(each, tuple) else _fix_dump(None, each) for each in dump}
    if hasattr(dump, "get_secret_value"):
        raise ValueError(
            f"it has a {type(dump).__name__}, which would be stored readable. Save only the fields that you"
            " need. In a class of your own, you can exclude that field or give it a serializer"
        )
    if isinstance(dump, Iterator):
        raise ValueError("it has an iterator, which can be read only once; save a list of its items")
    if type(dump).__module__.partition(".")[0].removesuffix("_core") in _AS_TEXT:
        return as_json(dump)
    return dump


def as_json(value: Any) -> object:
    """Return a value of a class that Pydantic knows, as Pydantic writes it in JSON."""
    return adapter(value.__class__).dump_python(value, mode="json")


@lru_cache(maxsize=128)
def adapter(kind: Any) -> Any:
    """Return Pydantic's reader and writer for a class."""
    from pydantic import TypeAdapter

    return TypeAdapter(kind)


def _is_dumped_as_base(value: Any, dump: Any) -> bool:
    """Return whether a model or a dataclass was dumped as one of its bases. Pydantic does that if a field
    names the base.
    """
    kind: Any = type(value)
    if not isinstance(dump, dict):
        return False
    if is_record(value) and dump.keys() < dict(fields(value)).keys():
        return any(
            getattr(base, "__dataclass_fields__", {}).keys() == dump.keys() for base in kind.__mro__[1:-1]
        )
    if not is_model(value):
        return False
    bases: Iterator[Any] = (base for base in kind.__mro__[1:] if is_model_class(base))
    is_complete = _dumped_names(kind) - _conditional_names(kind) <= dump.keys()
    if is_complete or kind.__pydantic_decorators__.model_serializers:
        return False
    return any(_dumped_names(base) == dump.keys() for base in bases)


@lru_cache(maxsize=1_024)
def _dumped_names(kind: Any) -> frozenset[str]:
    return frozenset(name for name, it in kind.model_fields.items() if not it.exclude or is_sdk_class(kind))


@lru_cache(maxsize=1_024)
def _conditional_names(kind: Any) -> frozenset[str]:
    return frozenset(name for name, each in kind.model_fields.items() if getattr(each, "exclude_if", None))


def values_of(model: Any) -> dict[str, Any]:
    """Return the saved values of a model, by their names. `getattr` would warn of deprecated ones."""
    kind: Any = type(model)
    values = {name: value for name, value in vars(model).items() if name in _dumped_names(kind)}
    return values | (model.__pydantic_extra__ or {})


def by_names(kind: Any, data: dict[Any, Any]) -> dict[Any, Any]:
    """Return data for a class with the names of its fields in place of their aliases."""
    known = kind.model_fields
    names = {
        alias: name
        for name, field in known.items()
        for alias in getattr(field.validation_alias, "choices", [field.validation_alias])
        if isinstance(alias, str) and alias not in known and name not in data
    }
    return {names.get(key, key): value for key, value in data.items()}


def _unwrap_root(value: Any) -> Any:
    return value.root if is_model(value) and value.__pydantic_root_model__ else value


def _part(value: Any, key: Any) -> Any:
    """Return the part of a value that belongs to a key of its plain form; None: unknown."""
    value = _unwrap_root(value)
    if isinstance(value, dict):
        return value.get(key)
    if is_model(value):
        return vars(value).get(key, (value.__pydantic_extra__ or {}).get(key))
    return getattr(value, key, None) if isinstance(key, str) else None


def _items(value: Any, count: int) -> Any:
    """Return the parts of a value that belong to the items of its plain form; None: unknown."""
    value = _unwrap_root(value)
    return value if isinstance(value, list | tuple | deque) and len(value) == count else [None] * count


def restore_model(kind: Any, saved: Any) -> object:
    """Return saved data as an instance of a class.

    Raises:
        ValidationError: msgspec's. The data does not fit, or has a field that the class would drop.
    """
    try:
        model = _validate(kind, saved)
    except sys.modules["pydantic_core"].ValidationError as error:
        if is_sdk_class(kind) and _is_answer_of(kind, saved):
            model = kind.model_construct(**saved)
            _set_aliased_fields(model, saved)
            return model
        first, *others = error.errors(include_url=False, include_input=False)
        more = f" (and {len(others)} more)" if others else ""
        at = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in first["loc"])
        raise msgspec.ValidationError(f"{first['msg']}{more}" + (f" - at `${at}`" if at else "")) from None
    for name, key in _dropped_keys(model, saved):
        raise msgspec.ValidationError(f"`{name}` has no field {key!r:.80}, and would lose it")
    return model


def _validate(kind: Any, saved: Any) -> object:
    """Validate saved data. If a None is refused, try again without it, in case it is the field's default.

    Pydantic does not validate defaults, so `error: str = None` may hold None.
    """
    # Not strict, since a date, a set or an enum is saved as plain data.
    options = {"strict": False, "by_alias": True, "by_name": True}
    if not _takes_by_name(kind):
        options = {"strict": False}
        saved = _by_aliases(kind, saved) if isinstance(saved, dict) else saved
    try:
        return kind.model_validate(saved, **options)
    except sys.modules["pydantic_core"].ValidationError as error:
        none_paths = {each["loc"] for each in error.errors() if each["input"] is None}
        with suppress(type(error)):
            model = kind.model_validate(_without_keys(saved, none_paths), **options) if none_paths else None
            if model is not None and all(_is_none(model, path) for path in none_paths):
                return model
        raise


@lru_cache(maxsize=1_024)
def _takes_by_name(kind: Any) -> bool:
    """Return whether `model_validate` has that argument. SQLModel overrides the method without it."""
    parameters = inspect.signature(kind.model_validate).parameters.values()
    return any(each.name == "by_name" or each.kind is each.VAR_KEYWORD for each in parameters)


def _by_aliases(kind: Any, data: dict[Any, Any]) -> dict[Any, Any]:
    """Return data for a class with the aliases of its fields in place of their names."""
    known = kind.model_fields
    aliases = {
        name: it.validation_alias for name, it in known.items() if isinstance(it.validation_alias, str)
    }
    return {aliases.get(key, key): value for key, value in data.items()}


def _is_table(kind: Any) -> bool:
    """Return whether a model is a table of SQLModel. Its `__init__` validates nothing."""
    return bool(kind.model_config.get("table")) and "__mapper__" in vars(kind)  # a subclass is not mapped


def _is_expired(row: Any) -> bool:
    """Return whether SQLAlchemy has dropped fields of a row, which would come back as their defaults."""
    state = sys.modules["sqlalchemy"].inspect(row, raiseerr=False)
    fields = type(row).model_fields.keys() - _set_by_database(type(row))
    return state is not None and not state.expired_attributes.isdisjoint(fields)


def _set_by_database(kind: Any) -> set[str]:
    """Return the fields of a table that SQLAlchemy may drop at each flush, because the database sets them."""
    return {
        name
        for name, column in sys.modules["sqlalchemy"].inspect(kind).columns.items()
        if any(getattr(column, each, None) for each in ("onupdate", "server_onupdate", "server_default"))
        and not column.primary_key
    }


def _new_row(kind: Any, stored: dict[str, Any]) -> Any:
    """Return a row with SQLAlchemy's state. A table's own `__init__` may take other arguments."""
    mapper = sys.modules["sqlalchemy"].inspect(kind)
    mapper.registry.configure(cascade=True)
    row = mapper.class_manager.new_instance()
    sys.modules["sqlmodel"].SQLModel.__init__(row, **stored)
    for name in _set_by_database(kind) - stored.keys():
        column = mapper.columns[name]
        if vars(row).get(name) is None or column.onupdate is not None or column.server_onupdate is not None:
            vars(row).pop(name, None)  # it reads as None, and `merge` keeps the database's value
    return row


def _without_keys(saved: Any, paths: set[tuple[Any, ...]], here: tuple[Any, ...] = ()) -> Any:
    """Return a copy of saved data without the keys at these paths."""
    if isinstance(saved, list):
        return [_without_keys(part, paths, (*here, path)) for path, part in enumerate(saved)]
    if isinstance(saved, dict):
        keys = [key for key in saved if (*here, key) not in paths]
        return {key: _without_keys(saved[key], paths, (*here, key)) for key in keys}
    return saved


def _is_none(value: Any, path: tuple[Any, ...]) -> bool:
    """Return whether this path is the field of a model, and holds None."""
    for key in path[:-1]:
        value = value[key] if isinstance(value, list | tuple) and isinstance(key, int) else _part(value, key)
    return is_model(value) and vars(value).get(path[-1], ...) is None


def restore_valid_model(kind: Any, data: dict[str, Any], stored: dict[str, Any]) -> Any:
    """Return an instance that was valid when it was stored, even if its validators refuse it now.

    `data`: all that is to be validated. `stored`: the fields that need no validation. Raises as
    `restore_model` does.
    """
    others = {name: part for name, part in data.items() if name not in stored}
    if is_sdk_class(kind) and not others:  # the SDK has not validated it either
        return kind.model_construct()
    if _is_table(kind) and not others:  # `model_construct` would leave out SQLAlchemy's state
        return _new_row(kind, stored)
    try:
        return restore_model(kind, data["root"] if kind.__pydantic_root_model__ else data)
    except Exception as error:  # a validator may raise anything
        if any(each.is_required() and name not in data for name, each in kind.model_fields.items()):
            raise
        model = _new_row(kind, stored) if _is_table(kind) else kind.model_construct(**stored)
        try:
            for name, part in others.items():
                kind.__pydantic_validator__.validate_assignment(model, name, part, strict=False)
        except ValueError:
            raise error from None
        return model


def reads_input_itself(kind: Any) -> bool:
    """Return whether a validator of a model gets the data before Pydantic has read them."""
    return any(each.info.mode != "after" for each in kind.__pydantic_decorators__.model_validators.values())


@lru_cache(maxsize=1_024)
def has_validators(kind: Any) -> bool:
    """Return whether the program's own code may run when a model is validated."""
    decorators = kind.__pydantic_decorators__
    hooks = decorators.field_validators, decorators.model_validators, decorators.root_validators
    return any(hooks) or bool(kind.__pydantic_post_init__) or "Validator" in repr(kind.model_fields)


@lru_cache(maxsize=1_024)
def custom_fields(kind: Any) -> frozenset[str]:
    """Return the fields that the program's own code reads or writes."""
    decorators = kind.__pydantic_decorators__
    readers = [each for each in decorators.field_validators.values() if each.info.mode != "after"]
    hooked = {name for it in (*readers, *decorators.field_serializers.values()) for name in it.info.fields}
    return frozenset(
        name
        for name, each in kind.model_fields.items()
        if hooked & {name, "*"} or each.exclude or is_custom(each.metadata) or reads_input_itself(kind)
    )


def is_simple_model(value: Any) -> bool:
    """Return whether a value is a model that is written and read without the program's own code."""
    kind: Any = type(value)
    if not is_model_class(kind) or value.__pydantic_extra__ or kind.__pydantic_decorators__.model_serializers:
        return False
    return not custom_fields(kind) and not _conditional_names(kind)


def is_custom(metadata: Iterable[object]) -> bool:
    """Return whether the metadata of an `Annotated` change how Pydantic reads or writes the type."""
    return any(
        hasattr(each, "__get_pydantic_core_schema__") and type(each).__name__ != "AfterValidator"
        for each in metadata
    )


@lru_cache(maxsize=1_024)
def is_sdk_class(kind: Any) -> bool:
    """Return whether a model builds itself without validation, as those of OpenAI's and Anthropic's SDKs do.

    They hold whatever a server has sent, even if that does not fit their annotations.
    """
    bases = [base for base in kind.__mro__ if base.__module__ != "pydantic.main"]
    return any("model_construct" in vars(base) and "construct" in vars(base) for base in bases)


def _is_answer_of(kind: Any, saved: object) -> bool:
    """Return whether data were saved from this class of an SDK, and not from another member of a union."""
    known = kind.model_fields
    if not isinstance(saved, dict) or any(
        each.is_required() and name not in saved for name, each in known.items()
    ):
        return False
    tag = known["type"].annotation if "type" in known else None
    return get_origin(tag) is not Literal or saved.get("type") in (None, *get_args(tag))


def _set_aliased_fields(value: Any, saved: Any) -> None:
    """Set the fields that an SDK has left out, because it looks only for their aliases."""
    if isinstance(saved, list):
        for part, each in zip(_items(value, len(saved)), saved, strict=True):
            _set_aliased_fields(part, each)
    elif isinstance(saved, dict) and is_model(value):
        for name, field in type(value).model_fields.items():
            if name in saved and field.alias not in (None, name):
                vars(value)[name] = saved[name]
            _set_aliased_fields(vars(value).get(name), saved.get(name))


@lru_cache(maxsize=1_024)
def is_known_to_pydantic(kind: Any) -> bool:
    """Return whether Pydantic can write and read instances of a class that has no fields.

    It takes `object` for any class, and writes a secret as stars.
    """
    try:
        adapter(kind)
    except (TypeError, RuntimeError):  # the base of Pydantic's errors depends on its version
        return False
    return kind not in (object, type(...)) and not hasattr(kind, "get_secret_value")


def _dropped_keys(value: Any, saved: Any) -> Iterator[tuple[str, object]]:
    """Yield the saved keys that models have dropped, each with the name of its class."""
    if isinstance(saved, list):
        for part, each in zip(_items(value, len(saved)), saved, strict=True):
            yield from _dropped_keys(part, each)
    elif isinstance(saved, dict):
        kind: Any = type(value)
        known = known_keys(kind) if is_model_class(kind) else None
        for key, each in saved.items():
            if known is not None and key not in known:
                yield kind.__name__, key
            yield from _dropped_keys(_part(value, key), each)


@lru_cache(maxsize=1_024)
def known_keys(kind: Any) -> frozenset[str] | None:
    """Return the keys that a class reads. None: the class decides what becomes of unknown keys."""
    decorators = kind.__pydantic_decorators__
    known = kind.model_fields
    aliases = [field.validation_alias for field in known.values() if field.validation_alias is not None]
    if "extra" in kind.model_config or kind.__pydantic_root_model__ or reads_input_itself(kind):
        return None
    if not all(isinstance(alias, str) for alias in aliases):
        return None
    return frozenset({*known, *aliases, *decorators.computed_fields})
