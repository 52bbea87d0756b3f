"""A command with subcommands, which loads only the one that runs."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable
from typing import Any, TypeVar

import click

from raftstate.cli._shared.loading import loading_modules
from raftstate.cli._shared.parameters import command_of

F = TypeVar("F", bound=Callable[..., None])


class Group(click.Group):
    """Its subcommands are functions or groups, or the places of such: `module:name` below raftstate.cli."""

    def __init__(
        self, name: str, help: str, import_paths: dict[str, str] | None = None, **settings: Any
    ) -> None:
        super().__init__(name, help=help, **settings)
        # Click suggests these names for a mistyped one.
        self.commands: dict[str, Any] = dict(import_paths or {})

    def add(self, name: str | None = None) -> Callable[[F], F]:
        """Return a decorator that makes a function a subcommand. `name`: None: the function's."""

        def add(function: F) -> F:
            self.commands[name or function.__name__] = function
            return function

        return add

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names in their order of definition."""
        return list(self.commands)

    def get_command(self, ctx: click.Context | None, cmd_name: str) -> click.Command | None:
        """Load a subcommand; None: there is no such one."""
        found = self.commands.get(cmd_name)
        if isinstance(found, str):
            with loading_modules():
                found = pkgutil.resolve_name(f"raftstate.cli.{found}")
        return found if isinstance(found, Group | None) else command_of(cmd_name, found)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the subcommands with the first paragraph of their help. Click would cut it short."""
        commands = filter(None, (self.get_command(ctx, name) for name in self.commands))
        with formatter.section("Commands"):
            formatter.write_dl([(each.name or "", (each.help or "").split("\n\n")[0]) for each in commands])
