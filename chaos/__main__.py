"""The command line of the chaos suite: `python -m chaos COMMAND`. Each command defines its exit codes."""

from __future__ import annotations

import argparse
import signal
import sys
import traceback
from collections.abc import Callable
from typing import NamedTuple

from chaos.checker import command as check
from chaos.explore import command as explore
from chaos.live import command as live
from chaos.sim.run import command as sim


class Command(NamedTuple):
    """A command: its --help text, its options, and the function that runs it and returns the exit code."""

    help: str
    add_arguments: Callable[[argparse.ArgumentParser], None]
    run: Callable[[argparse.Namespace], int]


COMMANDS: dict[str, Command] = {
    "sim": Command(sim.HELP, sim.add_arguments, sim.run),
    "explore": Command(explore.HELP, explore.add_arguments, explore.run),
    "list": Command(live.LIST_HELP, live.add_list_arguments, live.list_scenarios),
    "run": Command(live.HELP, live.add_arguments, live.run),
    "check": Command(check.HELP, check.add_arguments, check.run),
}


def main(arguments: list[str]) -> int:
    """Run a command and return its exit code. 2: wrong usage, or the command itself failed; 1 is a
    verdict.
    """
    parser = argparse.ArgumentParser(prog="python -m chaos", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    for name, command in COMMANDS.items():
        command.add_arguments(commands.add_parser(name, help=command.help, description=command.help))
    parsed = parser.parse_args(arguments)
    try:
        return COMMANDS[parsed.command].run(parsed)
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        return 128 + signal.SIGINT
    except Exception:  # noqa: BLE001 - it is printed, not swallowed
        traceback.print_exc()
        return 2


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
