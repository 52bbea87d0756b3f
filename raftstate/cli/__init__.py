"""The entry point of the raftstate command: exit codes, interrupts and closed streams.

It imports nothing heavy, so that Ctrl-C during the long imports is handled like any other.
"""

from __future__ import annotations

import io
import os
import sys
import warnings

from raftstate._util.address import hide_secrets
from raftstate._util.text import as_entry
from raftstate.errors import (
    ConfigError,
    IndefiniteError,
    InvalidArgumentError,
    ListenError,
    NoLeaderError,
    RaftstateError,
)

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_UNKNOWN = 3
EXIT_NO_LEADER = 4
EXIT_INTERRUPTED = 130
"""The code that shells report for a process ended by SIGINT."""


def main() -> None:
    """Run the command line and exit with the matching code."""
    # Ctrl-C may come after a coroutine is made and before it is run.
    warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
    try:
        code = _run()
        if sys.stdout is not None:
            # Flush here, where a failure can still be reported. The interpreter would do it too late.
            sys.stdout.flush()
    except BrokenPipeError:
        # The reader closed the pipe, so there is nobody to tell.
        _discard_output()
        code = EXIT_FAILED
    except KeyboardInterrupt:
        _discard_output()
        code = EXIT_INTERRUPTED
    except OSError as error:
        _discard_output()
        _print(f"{error.filename}: {error.strerror}" if error.filename else error.strerror or str(error))
        code = EXIT_FAILED
    sys.exit(code)


def _run() -> int:
    if not _streams_are_open():
        _print("stdout is closed; redirect it to /dev/null if you don't need the output")
        return EXIT_FAILED
    if sys.platform == "win32":
        for stream in (sys.stdout, sys.stderr):  # a pipe gets a code page, which lacks most characters
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding="utf-8", errors="backslashreplace")
    try:
        return _run_command()
    except SystemExit as ended:
        if isinstance(ended.code, int):
            return ended.code
        return EXIT_FAILED if ended.code else 0
    except RaftstateError as error:
        _print(error.message)
        return exit_code(error)


def _run_command() -> int:
    """Parse the command line, and run it. Click's own `main` would report Ctrl-C as a failure, and on Windows
    replace a key or a value such as * or ~ by the names of files.
    """
    import click

    from raftstate.cli.app import app

    try:
        with app.make_context("raftstate", sys.argv[1:]) as context:
            app.invoke(context)
    except click.exceptions.Exit as ended:
        return ended.exit_code
    except click.Abort:  # Ctrl-C or the end of the input, at a question
        _print("aborted")
        return EXIT_FAILED
    except click.exceptions.NoArgsIsHelpError as error:
        error.show()
        return error.exit_code
    except click.UsageError as error:  # it may quote a URL that lacks its --url
        click.UsageError(as_entry(hide_secrets(error.format_message())), error.ctx).show()
        return error.exit_code
    return 0


def exit_code(error: RaftstateError) -> int:
    """Return the exit code for an error."""
    if isinstance(error, IndefiniteError):
        return EXIT_UNKNOWN
    if isinstance(error, InvalidArgumentError | ConfigError) and not isinstance(error, ListenError):
        return EXIT_USAGE
    return EXIT_NO_LEADER if isinstance(error, NoLeaderError) else EXIT_FAILED


def _streams_are_open() -> bool:
    """Return whether stdout is open. Redirect closed descriptors to /dev/null. Otherwise sockets and pipes
    would get the numbers 0 to 2, and messages for people would go into them.
    """
    was_open = True
    for descriptor in (0, 1, 2):
        try:
            os.fstat(descriptor)
        except OSError:
            was_open = was_open and descriptor != 1
            # open() takes the lowest free number, which is this one.
            os.open(os.devnull, os.O_RDWR)
    if sys.stderr is None:
        sys.stderr = open(2, "w", closefd=False)  # noqa: SIM115 (for as long as the process runs)
    return was_open


def _discard_output() -> None:
    """Discard what stdout still buffers, so that the interpreter's exit does not fail on it."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, 1)
    os.close(null)


def _print(message: str) -> None:
    sys.stderr.write(f"raftstate: {as_entry(hide_secrets(message))}\n")
