"""Finds the annotation of what a callable returns or takes.

Only that one annotation is resolved, since others may name types that exist only for a type checker.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import sys
import types
import typing
from collections import abc
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, TypeVar, get_args, get_origin

from raftstate.models.codec.hints import UNIONS, bind, members_of, resolve, unwrap_hint
from raftstate.models.codec.plain import UnsupportedError

RESULT = "return"
_AWAITED = (abc.Awaitable, abc.Coroutine, asyncio.Future, asyncio.Task)


def annotation_of(function: Any, name: str, args: tuple[object, ...], named: Mapping[str, object]) -> Any:
    """Return the type of a parameter, or of the awaited `RESULT` of a call. Any: it has none.

    Raises UnsupportedError if the annotation can't be resolved.
    """
    owner: Any = None
    # Not `isinstance` for functions and methods: a mock with a spec claims to be one.
    while type(function) is not types.FunctionType or hasattr(function, "__wrapped__"):
        if isinstance(get_origin(function) or function, type):
            if name == RESULT:
                return function
            owner, function = function, (get_origin(function) or function).__init__
        elif issubclass(type(function), functools.partial):
            partial: Any = function
            function = partial.func
            args = (*partial.args, *args)
            named = {**partial.keywords, **named}
        elif type(function) is types.MethodType:
            owner = function.__self__ if isinstance(function.__self__, type) else _class_of(function.__self__)
            function = function.__func__
            args = (None, *args)
        elif hasattr(function, "__wrapped__"):
            function = inspect.unwrap(function, stop=lambda each: type(each) is types.MethodType)
        elif callable(function) and type(type(function).__call__) is types.FunctionType:
            owner = _class_of(function)
            function = type(function).__call__
            args = (None, *args)
        else:
            return Any
    if function is asyncio.to_thread and name == RESULT and args:
        return annotation_of(args[0], name, args[1:], named)
    if name not in _annotations(function):
        return Any
    # A function in a function may be made anew for each call, and the cache would keep its variables alive.
    is_local = "<locals>" in function.__code__.co_qualname
    code = function.__code__
    given = *zip(code.co_varnames[: code.co_argcount], args, strict=False), *named.items()
    classes = tuple((parameter, value) for parameter, value in given if issubclass(type(value), type))
    return (_annotation.__wrapped__ if is_local else _annotation)(function, name, owner, classes)


def signature_of(function: Any, *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return a signature without evaluating its annotations, whose names may not exist yet."""
    if sys.version_info >= (3, 14):
        import annotationlib

        unresolved = annotationlib.Format.FORWARDREF
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=unresolved)
    return inspect.signature(function, follow_wrapped=follow_wrapped)


def _class_of(instance: object) -> Any:
    """Return the class of an instance, with its type arguments if it was made as in `Table[Hit]()`."""
    return getattr(instance, "__dict__", {}).get("__orig_class__", type(instance))


def _annotations(function: types.FunctionType) -> dict[str, Any]:
    if sys.version_info >= (3, 14):
        import annotationlib

        return annotationlib.get_annotations(function, format=annotationlib.Format.FORWARDREF)
    return function.__annotations__


@functools.lru_cache(maxsize=1_024)
def _annotation(
    function: types.FunctionType, name: str, owner: Any, classes: tuple[tuple[str, Any], ...]
) -> Any:
    written = _annotations(function)[name]
    try:
        hint = written
        if not isinstance(written, type):
            names = _local_names(function, get_origin(owner) or owner)
            bound = _bound_by_owner(owner, function.__name__) | _bound_by_call(function, classes, names)
            hint = bind(_resolve(written, function, names), {typing.Self: owner or Any, **bound})
            if name == RESULT and classes:
                hint = _refined_by_overload(hint, function, classes, names)
        return _awaited_type(hint) if name == RESULT else hint
    except Exception as error:  # noqa: BLE001 - the text of an annotation is code
        raise UnsupportedError(
            f"the annotation `{written}` of {function.__qualname__} can't be resolved ({error}). If the"
            " function is your own, define or import its classes at the top of the module, and not under"
            " `if TYPE_CHECKING`. Otherwise call it from an annotated function"
        ) from None


def _refined_by_overload(
    hint: Any, function: types.FunctionType, classes: tuple[tuple[str, Any], ...], names: dict[str, Any]
) -> Any:
    """Return `Answer[Invoice]` for a result `Answer[Any]`, if an overload takes that class from the call."""
    generic = getattr(hint, "__pydantic_generic_metadata__", {})
    if Any not in generic.get("args", ()):
        return hint
    overloads: Any = typing.get_overloads(function)
    for each in overloads:
        if RESULT in _annotations(each) and (bound := _bound_by_call(each, classes, names)):
            refined = bind(_resolve(_annotations(each)[RESULT], each, names), bound)
            if isinstance(refined, type) and issubclass(refined, generic["origin"]):
                return refined
    return hint


def _resolve(written: Any, function: types.FunctionType, names: dict[str, Any]) -> Any:
    """Resolve an annotation. An SDK may import a class only for type checkers, and export it in a package."""
    try:
        return resolve(written, function.__globals__, names)
    except NameError as error:
        package = function.__module__
        name = error.name or ""
        while package := package.rpartition(".")[0]:
            if name not in names and isinstance(found := getattr(sys.modules.get(package), name, None), type):
                return _resolve(written, function, {**names, name: found})
        raise


def _bound_by_owner(owner: Any, method: str) -> dict[Any, Any]:
    """Return the type arguments of the class that defines a method."""
    kind = get_origin(owner) or owner
    if not hasattr(kind, "__parameters__"):
        return {}
    bound = dict(zip(kind.__parameters__, get_args(owner), strict=False))
    if method in vars(kind):
        return bound
    for base in vars(kind).get("__orig_bases__", kind.__bases__):
        if hasattr(get_origin(base) or base, method):
            return _bound_by_owner(bind(base, bound), method)
    return {}


def _bound_by_call(
    function: types.FunctionType, classes: tuple[tuple[str, Any], ...], names: dict[str, Any]
) -> dict[Any, Any]:
    """Return the class that a call gives for each parameter like `kind: type[T]`, by its variable."""
    bound = {}
    for parameter, kind in classes:
        with suppress(Exception):  # it has no annotation, or one that only a type checker can resolve
            hint = resolve(_annotations(function)[parameter], function.__globals__, names)
            for member in members_of(hint):
                if get_origin(member) is type and isinstance(get_args(member)[0], TypeVar):
                    bound[get_args(member)[0]] = kind
    return bound


def _local_names(function: types.FunctionType, owner: type | None) -> dict[str, Any]:
    """Return the names outside of its module that a function's annotations may use."""
    names: dict[str, Any] = {}
    for kind in reversed(getattr(owner, "__mro__", ())[:-1]):
        names |= {name: each for name, each in vars(kind).items() if isinstance(each, type)}
        names |= {each.__name__: each for each in getattr(kind, "__type_params__", ())}
        if "<locals>" in kind.__qualname__:
            names[kind.__name__] = kind
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable has no value yet
            names[name] = cell.cell_contents
    return names | {each.__name__: each for each in getattr(function, "__type_params__", ())}


def _awaited_type(hint: Any) -> Any:
    inner = unwrap_hint(hint)
    origin = get_origin(inner)
    args = get_args(inner)
    if inner is typing.NoReturn or inner is typing.Never:
        return Any
    if (origin or inner) in _AWAITED:
        return _awaited_type(args[-1]) if args else Any
    if origin in UNIONS and any(get_origin(each) in _AWAITED for each in args):
        union: Any = typing.Union
        return union[tuple(map(_awaited_type, args))]
    return hint
