"""Generates the reference of the command `raftstate` from its help, for generate.py."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

from raftstate.cli.app import TASKS, app
from tools.docs.text_blocks import GENERATED, escaped, prose, table

SHARED_MIN = 20
"""An option that so many commands have in the same form is explained once, at the top."""
ABOUT = """
`raftstate COMMAND --help` shows the same text. Options come after the command's name. The exit codes are
under [errors](errors.md#on-the-command-line).
"""
NOTES = (
    """
With `--json`, a stored float that is not finite is printed as `NaN`, `Infinity` or `-Infinity`. Python's
`json` reads these words, but a strict parser, such as JavaScript's `JSON.parse`, refuses them.
""",
    """
Some messages contain a command for you to paste. It works in every POSIX shell, with one exception: an id
that ends with a line break is written as `$'...'`, which needs bash or zsh.
""",
)


def cli_page() -> str:
    """Return the page of all commands."""
    commands = dict(_below("raftstate", app))
    counts = Counter(row for command in commands.values() for row in _rows(command))
    shared = [row for row, count in counts.items() if count >= SHARED_MIN and row[0].startswith("`--")]
    parts = ["# Commands", GENERATED, prose(ABOUT)]
    for task, entries in TASKS.items():
        summaries = [(f"[`{name}`](#raftstate-{name})", entry.summary) for name, entry in entries.items()]
        parts += [f"**{task}**", table(("command", "what it does"), summaries)]
    parts += ["## Common options", table(("option", "meaning"), shared), *map(prose, NOTES)]
    for path, command in commands.items():
        parts += _section(path, command, shared)
    return "\n\n".join(parts) + "\n"


def _below(path: str, group: Any) -> Iterator[tuple[str, Any]]:
    """Yield all commands below a group, each with the words that call it."""
    for name in getattr(group, "commands", ()):
        command = group.get_command(None, name)
        if not command.hidden:
            yield f"{path} {name}", command
            yield from _below(f"{path} {name}", command)


def _section(path: str, command: Any, shared: list[tuple[str, str]]) -> Iterator[str]:
    yield f"{'#' * len(path.split())} {path}"
    if not hasattr(command, "commands"):
        words = [_usage(each) for each in command.params if each.param_type_name == "argument"]
        yield f"```text\n{' '.join([path, *words, '[OPTIONS]'])}\n```"
    yield from _paragraphs(command.help) + _paragraphs(command.epilog)
    rows = _rows(command)
    if own := [row for row in rows if row not in shared]:
        yield table(("argument or option", "meaning"), own)
    if common := [row[0] for row in rows if row in shared]:
        yield f"[Common options](#common-options): {', '.join(common)}."


def _paragraphs(text: str | None) -> list[str]:
    return [escaped(prose(each)) for each in (text or "").split("\n\n") if each.strip()]


def _usage(argument: Any) -> str:
    name = (argument.metavar or argument.name.upper()).removesuffix("...")
    name += "..." if argument.nargs == -1 else ""
    return name if argument.required else f"[{name}]"


def _rows(command: Any) -> list[tuple[str, str]]:
    return [
        (_name(each), _meaning(each).replace("|", r"\|"))
        for each in command.params
        if not getattr(each, "hidden", False)
    ]


def _name(parameter: Any) -> str:
    value = parameter.metavar or parameter.name.upper().strip("_")
    if parameter.param_type_name == "argument":
        return ", ".join(f"`{each}`" for each in value.split("|"))
    after = "" if parameter.is_flag else f" {value.replace('|', '/')}"
    return ", ".join(f"`{each}{after}`" for each in (*parameter.opts, *parameter.secondary_opts))


def _meaning(parameter: Any) -> str:
    parts = _paragraphs(parameter.help)
    if parameter.param_type_name == "argument":
        return " ".join(parts)
    default = parameter.to_info_dict()["default"]
    if isinstance(parameter.show_default, str):
        parts.append(f"Default: {escaped(parameter.show_default)}.")
    elif parameter.show_default and default not in (None, "", (), []) and not isinstance(default, bool):
        parts.append(f"Default: `{default}`.")
    if parameter.required:
        parts.append("Required.")
    if parameter.envvar:
        parts.append(f"Environment: `{parameter.envvar}`.")
    return " ".join(parts)
