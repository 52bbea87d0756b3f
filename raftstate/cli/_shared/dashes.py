"""Handles words that begin with a dash. Negative numbers are accepted as arguments; for others, the error
explains what to do.

`range` and `scan` take a prefix in both ways: `--prefix jobs/`, and `jobs/ --prefix`, as `delete` does.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import click

_NUMBER = re.compile(r"-\.?\d")
"""The beginning of a negative number. No option begins like this."""

START = "\0"
"""The value of --prefix if none was given: START is the prefix. No argument can contain this character."""


class Command(click.Command):
    """A command that accepts negative numbers as keys, values and other arguments."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the command line."""
        if any(param.name == "start" for param in self._parameters(ctx, "argument")):
            args = list(self._with_prefix(ctx, args))
        unknown = [word for word in self._unknown_options(ctx, args) if not _NUMBER.match(word)]
        if not unknown:
            ctx.ignore_unknown_options = True
            return super().parse_args(ctx, args)
        try:
            return super().parse_args(ctx, unknown[:1])
        except click.UsageError as error:
            params = self._parameters(ctx, "argument")
            arguments = [each.name.upper() for each in [one for one in params if one.required] or params]
            if not arguments:
                raise
            raise click.UsageError(
                f"{error.format_message()} If it is an argument, put -- before the first argument and after"
                f" all options: {ctx.command_path} -- {' '.join(arguments)}",
                ctx,
            ) from None

    def _unknown_options(self, ctx: click.Context, args: list[str]) -> Iterator[str]:
        """Yield arguments that look like options but are unknown to this command."""
        takes_value = self._takes_value(ctx)
        rest = iter(args)
        for word in rest:
            name, equals, _ = word.partition("=")
            if word == "--":
                return
            if name in takes_value:
                if takes_value[name] and not equals:
                    next(rest, None)
            elif word.startswith("-") and word != "-":
                yield word

    def _with_prefix(self, ctx: click.Context, args: list[str]) -> Iterator[str]:
        """Yield the arguments, with a value for a --prefix that has none."""
        options = {"--", *self._takes_value(ctx)}
        arguments_at = args.index("--") if "--" in args else len(args)
        for at, word in enumerate(args):
            after = args[at + 1] if at + 1 < len(args) else "--"
            is_bare = word == "--prefix" and at < arguments_at and after.partition("=")[0] in options
            yield f"--prefix={START}" if is_bare else word

    def _takes_value(self, ctx: click.Context) -> dict[str, bool]:
        """Return whether each option takes a value, by its names."""
        return {
            name: not option.is_flag
            for option in self._parameters(ctx, "option")
            for name in (*option.opts, *option.secondary_opts)
        }

    def _parameters(self, ctx: click.Context, kind: str) -> list[Any]:
        return [param for param in self.get_params(ctx) if param.param_type_name == kind]
