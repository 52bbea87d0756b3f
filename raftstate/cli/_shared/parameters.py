"""Makes a command of a function: its signature gives the arguments and options, its docstring the help.

    def put(key: str, options: ClusterOptions, ttl: Annotated[float | None, Option(min=1)] = None) -> None:

A parameter without a default is an argument, and one with a default an option, unless its annotation says
otherwise. A bool is a flag. The parameter `options` becomes one option for each field of its class.
"""

from __future__ import annotations

import enum
import inspect
import math
import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import click

from raftstate.cli._shared.dashes import Command

_EXPLANATION = re.compile(r"^    (\w+): (.*(?:\n {8}.*)*)", re.MULTILINE)
"""An entry under "Args" in a docstring."""


@dataclass(frozen=True)
class Argument:
    """Describes a positional argument in an annotation. `help`: the docstring's text wins over it."""

    help: str | None = None
    metavar: str | None = None
    min: float | None = None
    show_default: str | None = None
    readable: bool = True


@dataclass(frozen=True)
class Option:
    """Describes an option in an annotation. `name`: such as --tidy/--no-tidy; None: the parameter's."""

    name: str | None = None
    help: str | None = None
    metavar: str | None = None
    min: float | None = None
    max: float | None = None
    show_default: bool | str = True
    envvar: str | None = None
    hidden: bool = False
    file_okay: bool = True


class _FloatRange(click.FloatRange):
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        number: float = super().convert(value, param, ctx)
        if math.isnan(number):  # it passes every comparison with a bound
            self.fail(f"{value!r} is not a number.", param, ctx)
        return number


class _EnumValues(click.Choice[enum.Enum]):
    def normalize_choice(self, choice: Any, ctx: click.Context | None) -> str:
        return str(choice.value if isinstance(choice, enum.Enum) else choice)


def command_of(name: str, function: Callable[..., None]) -> click.Command:
    """Return the command that calls a function."""
    text, _, explained = (inspect.getdoc(function) or "").partition("\n\nArgs:\n")
    help = {name: " ".join(meaning.split()) for name, meaning in _EXPLANATION.findall(explained)}
    own = dict(inspect.signature(function, eval_str=True).parameters)
    options_class = own.pop("options").annotation if "options" in own else None
    shared = _fields(options_class) if options_class else {}
    parameters = []
    for each in (*own.values(), *shared.values()):
        parameters.append(_parameter(each, help.get(each.name)))
        if each.name in ("url", "into"):  # it takes a cluster's address
            parameters.append(_token_file_option())

    def run(**given: Any) -> None:
        if options_class:
            given["options"] = options_class(**{name: given.pop(name) for name in shared})
        function(**given)

    return Command(name, callback=run, params=parameters, help=text)


def _fields(options_class: type) -> dict[str, inspect.Parameter]:
    hints = get_type_hints(options_class, include_extras=True)
    parameters = inspect.signature(options_class).parameters
    return {name: each.replace(annotation=hints[name]) for name, each in parameters.items()}


def _parameter(parameter: inspect.Parameter, help: str | None) -> click.Parameter:
    is_required = parameter.default is parameter.empty
    kind = parameter.annotation
    info: Argument | Option = Argument() if is_required else Option()
    if get_origin(kind) is Annotated:
        kind, info = get_args(kind)
    if get_origin(kind) in (Union, UnionType):
        [kind] = (each for each in get_args(kind) if each is not NoneType)
    is_list = get_origin(kind) is list
    settings: dict[str, Any] = {"required": is_required, "help": help or info.help, "metavar": info.metavar}
    settings["type"] = _type(get_args(kind)[0] if is_list else kind, info)
    if is_list:
        settings["callback"] = lambda _context, _parameter, values: list(values) or None
    elif not is_required:
        settings["default"] = parameter.default
    if isinstance(info, Argument):
        if shown := info.show_default or settings.get("default"):  # Click shows only those of options
            settings["help"] = f"{settings['help'] or ''} Default: {shown}.".lstrip()
        return click.Argument([parameter.name], nargs=-1 if is_list else 1, **settings)
    return click.Option(
        [info.name or f"--{parameter.name.replace('_', '-')}", parameter.name],
        is_flag=kind is bool or None,
        multiple=is_list,
        show_default=info.show_default,
        envvar=info.envvar,
        show_envvar=True,
        hidden=info.hidden,
        **settings,
    )


def _type(kind: Any, info: Argument | Option) -> Any:
    """Return what Click needs to convert and check one value."""
    bounds: tuple[Any, Any] = info.min, getattr(info, "max", None)
    if get_origin(kind) is Literal:
        return click.Choice(get_args(kind))
    if issubclass(kind, enum.Enum):
        return _EnumValues(kind)
    if kind is Path:
        file_okay = getattr(info, "file_okay", True)
        return click.Path(path_type=Path, readable=getattr(info, "readable", True), file_okay=file_okay)
    if bounds != (None, None):
        return (click.IntRange if kind is int else _FloatRange)(*bounds)
    return kind


def _token_file_option() -> click.Option:
    return click.Option(
        ["--token-file"],
        callback=_use_token_file,
        expose_value=False,
        help="A file with the user's token, for a cluster with users.",
        show_default="the token in RAFTSTATE_TOKEN, or in the file that RAFTSTATE_TOKEN_FILE names",
    )


def _use_token_file(context: click.Context, parameter: click.Parameter, file: str | None) -> None:
    if file is not None:
        os.environ.pop("RAFTSTATE_TOKEN", None)
        os.environ["RAFTSTATE_TOKEN_FILE"] = file
