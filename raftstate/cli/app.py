"""The list of commands. Each is imported on use: `put` does not need what `demo` imports."""

from __future__ import annotations

import importlib
import inspect
import os
import re
from copy import copy
from functools import wraps
from typing import Annotated, Any, NamedTuple, get_args, get_origin, get_type_hints

import typer
from typer.core import TyperGroup

import raftstate
from raftstate._util.address import hide_secrets
from raftstate.cli._shared.dashes import Command


class _Source(NamedTuple):
    """Where a command is defined."""

    module: str
    attribute: str
    """A function, or an app with subcommands."""


_TASKS = {
    "Get started": {
        "dev": _Source("run.dev", "dev"),
        "demo": _Source("run.demo", "demo"),
        "status": _Source("cluster.status", "status"),
        "ui": _Source("run.ui", "ui"),
    },
    "Read and write keys": {
        "put": _Source("data.kv", "put"),
        "get": _Source("data.kv", "get"),
        "delete": _Source("data.kv", "delete"),
        "range": _Source("data.kv", "range_"),
        "scan": _Source("data.txn", "scan"),
        "txn": _Source("data.txn", "txn"),
        "watch": _Source("data.watch", "watch"),
        "lease": _Source("data.lease", "app"),
        "lock": _Source("data.lock", "lock"),
    },
    "Work with jobs, workflows and agents": {
        "queue": _Source("models.queue", "app"),
        "workflow": _Source("models.workflow", "app"),
        "agent": _Source("models.agent", "app"),
        "conversation": _Source("models.conversation", "app"),
        "thread": _Source("models.thread", "app"),
        "memory": _Source("models.memory", "app"),
        "session": _Source("models.session", "app"),
        "mcp": _Source("run.mcp", "mcp"),
        "upkeep": _Source("models.upkeep", "upkeep"),
    },
    "Run a store": {
        "serve": _Source("run.serve", "serve"),
        "member": _Source("cluster.member", "app"),
        "may-stop": _Source("cluster.may_stop", "may_stop"),
        "transfer-leader": _Source("cluster.leader", "transfer_leader"),
        "compact": _Source("data.txn", "compact"),
        "defragment": _Source("cluster.erase", "defragment"),
        "schema": _Source("cluster.schema", "schema"),
    },
    "Back up and move data": {
        "backup": _Source("cluster.backup", "backup"),
        "restore": _Source("cluster.restore", "restore"),
        "export": _Source("models.export", "export"),
        "import": _Source("models.export", "import_"),
    },
    "Protect data": {
        "certs": _Source("cluster.certs", "app"),
        "user": _Source("cluster.user", "app"),
        "role": _Source("cluster.user", "roles"),
        "keys": _Source("cluster.keys", "app"),
        "erase": _Source("cluster.erase", "erase"),
    },
    "Diagnose and repair": {
        "doctor": _Source("cluster.doctor", "doctor"),
        "lag": _Source("cluster.lag", "lag"),
        "check": _Source("cluster.offline", "check"),
        "trust": _Source("cluster.offline", "trust"),
        "recover": _Source("cluster.offline", "recover"),
    },
}
"""The commands, under the headings and in the order of the help."""
_COMMANDS = {name: source for commands in _TASKS.values() for name, source in commands.items()}

_ARGUMENT = re.compile(r"^    (\w+): (.*(?:\n {8}.*)*)", re.MULTILINE)
"""The explanation of an argument in a docstring."""


class _Commands(TyperGroup):
    # Contexts and commands have types of Typer's own parser, which others can't import.

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        # Typer lists these names, and suggests them for a mistyped one. `get_command` loads the commands.
        self.commands: Any = _COMMANDS

    def invoke(self, ctx: Any) -> Any:
        """Run a command. An error about its usage may quote a URL that lacks its --url."""
        try:
            return super().invoke(ctx)
        except Exception as error:
            if hasattr(error, "format_message") and hasattr(error, "message"):
                error.message = hide_secrets(error.message)
            raise

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Load a command; None: there is no such command."""
        source = _COMMANDS.get(cmd_name)
        if source is None:
            return None
        command = _with_token_file(_load_command(cmd_name, source))
        command.rich_help_panel = next(task for task, commands in _TASKS.items() if cmd_name in commands)
        return command


def _load_command(cmd_name: str, source: _Source) -> Any:
    found = getattr(importlib.import_module(f"raftstate.cli.{source.module}"), source.attribute)
    if isinstance(found, typer.Typer):
        for subcommand in found.registered_commands:
            subcommand.callback = _for_typer(subcommand.callback)
            subcommand.cls = Command
        return typer.main.get_command(found)
    single_app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)
    command = _for_typer(found)
    single_app.command(cmd_name, cls=Command)(command)
    return typer.main.get_command(single_app)


def _for_typer(command: Any) -> Any:
    """Return a command as Typer needs it.

    Its argument `options` becomes one option for each field. What "Args" in its docstring says of an argument
    becomes the argument's help.
    """
    if hasattr(command, "__signature__"):
        return command  # converted already, when its group was loaded before
    text, _, explained = (inspect.getdoc(command) or "").partition("\n\nArgs:\n")
    help = {name: " ".join(meaning.split()) for name, meaning in _ARGUMENT.findall(explained)}
    parameters = {
        name: each if name == "options" else each.replace(annotation=_option(each, help.get(name)))
        for name, each in inspect.signature(command, eval_str=True).parameters.items()
    }
    options_class = parameters.pop("options").annotation if "options" in parameters else None
    hints = {} if options_class is None else get_type_hints(options_class, include_extras=True)
    shared = {} if options_class is None else inspect.signature(options_class).parameters
    for name, each in shared.items():
        parameters[name] = each.replace(annotation=_option(each.replace(annotation=hints[name]), None))

    @wraps(command)
    def run(**given: Any) -> None:
        if options_class is not None:
            given["options"] = options_class(**{name: given.pop(name) for name in shared})
        command(**given)

    wrapper: Any = run
    wrapper.__doc__ = _unwrapped(text)
    wrapper.__signature__ = inspect.Signature([*parameters.values()])
    wrapper.__annotations__ = {name: each.annotation for name, each in parameters.items()}
    return wrapper


def _option(parameter: inspect.Parameter, help: str | None) -> Any:
    """Return the annotation with which Typer makes an argument or option of a parameter. A bool is a flag."""
    kind = parameter.annotation
    info = None
    if get_origin(kind) is Annotated:
        kind, info = get_args(kind)
    if info is None:
        flag = [f"--{parameter.name.replace('_', '-')}"] if kind is bool else []
        info = typer.Argument() if parameter.default is parameter.empty else typer.Option(*flag)
    info = copy(info)  # parameters may share one annotation
    info.help = help or info.help
    if kind is bool:
        info.metavar = ""  # Typer would show <bool>, as if the flag took a value
    return Annotated[kind, info]


def _with_token_file(command: Any) -> Any:
    """Give a command, or all those below it, the option --token-file, if it takes the cluster's address."""
    for subcommand in getattr(command, "commands", {}).values():
        _with_token_file(subcommand)
    names = [param.name for param in command.params]
    for address in ("url", "into"):
        if address in names:
            command.params.insert(names.index(address) + 1, _token_file_option())
    return command


def _use_token_file(file: str | None) -> None:
    if file is not None:
        os.environ.pop("RAFTSTATE_TOKEN", None)
        os.environ["RAFTSTATE_TOKEN_FILE"] = file


def _token_file_option() -> Any:
    single_app = typer.Typer(add_completion=False)

    @single_app.command()
    def _command(
        token_file: Annotated[
            str | None,
            typer.Option(
                callback=_use_token_file,
                expose_value=False,
                help="A file with the user's token, for a cluster with users.",
                show_default="the token in RAFTSTATE_TOKEN, or in the file that RAFTSTATE_TOKEN_FILE names",
            ),
        ] = None,
    ) -> None: ...

    return typer.main.get_command(single_app).params[0]


def _unwrapped(docstring: str) -> str:
    """Return a docstring with one line per paragraph, because the terminal wraps the lines."""
    return "\n\n".join(" ".join(part.split()) for part in docstring.split("\n\n"))


def _show_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"raftstate {raftstate.__version__}")
        raise typer.Exit


app = typer.Typer(
    name="raftstate",
    cls=_Commands,
    help="A replicated state store for Python programs that must not forget.",
    epilog="Commands that use a cluster take its address from --url (after the command's name) or from"
    " RAFTSTATE_URL. Exit codes: 0 success; 1 refused, and so not applied, or failed; 2 wrong usage,"
    " argument or setting; 3 a write was sent, and its outcome is unknown; 4 no leader or no node answered"
    " in time.",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
)


@app.callback()
def _root(
    version: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Print the version.")
    ] = False,
) -> None:
    pass
