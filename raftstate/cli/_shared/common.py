"""Output and signals for all commands. It does not import the client, because `serve` does not need it."""

from __future__ import annotations

import base64
import errno
import json
import logging
import os
import select
import shlex
import shutil
import signal
import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime
from types import FrameType
from typing import TYPE_CHECKING, Annotated, Any

import click
import msgspec

from raftstate._util.text import as_entry, as_line, without_controls
from raftstate.cli._shared.dashes import START
from raftstate.cli._shared.parameters import Option
from raftstate.errors import InvalidArgumentError

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    from raftstate.client import KeyValue

JsonOption = Annotated[bool, Option("--json", help="Print only JSON to stdout.")]


PROGRESS_S = 2.0
_TABLE_WIDTH_MAX = 1_000


def program() -> str:
    """Return how to run this command from the shell. It may not be on PATH."""
    if sys.platform == "win32":  # its shells don't agree on how to quote a program's path
        return "raftstate" if shutil.which("raftstate") else "python -m raftstate"
    started = sys.argv[0]
    if os.path.basename(started) != "raftstate":
        return f"{shlex.quote(sys.executable)} -m raftstate"
    found = shutil.which("raftstate")
    is_on_path = started == "raftstate" or (found is not None and os.path.samefile(found, started))
    return "raftstate" if is_on_path else shlex.quote(started)


def console(*, err: bool = False) -> Console:
    """Return a console for readable output. It is plain and never wraps if it is not a terminal."""
    # Imported here, because commands without tables don't need it.
    from rich.console import Console

    stream = sys.stderr if err else sys.stdout
    return Console(
        stderr=err,
        soft_wrap=not stream.isatty(),
        highlight=False,
        emoji=False,
        width=None if stream.isatty() else 200,
    )


def new_table(*headings: str, right: Collection[str] = ()) -> Table:
    """Return an empty table. `right`: the headings of columns with numbers."""
    # Imported here, because commands without tables don't need it.
    from rich.table import Table

    table = Table(box=None, header_style="bold")
    for heading in headings:
        table.add_column(heading, justify="right" if heading in right else "left", no_wrap=True)
    return table


def print_table(table: Table) -> None:
    """Print a table. If it is wider than the terminal, the terminal wraps it: columns cut short would be
    useless.
    """
    output = console()
    shown = output.width
    output.width = _TABLE_WIDTH_MAX
    output.width = max(shown, output.measure(table).maximum)
    output.print(table)


def write_out(raw: bytes) -> None:
    """Write all of `raw` to stdout, at once.

    It does not use `sys.stdout`, which in unbuffered mode (PYTHONUNBUFFERED) drops whatever a full pipe did
    not take, and fails on a non-blocking pipe. Raises OSError.
    """
    sys.stdout.flush()
    if sys.platform == "win32":
        _write_on_windows(raw)
        return
    descriptor = sys.stdout.fileno()
    rest = memoryview(raw)
    while rest:
        try:
            rest = rest[os.write(descriptor, rest) :]
        except BlockingIOError:
            select.select([], [descriptor], [])


def _write_on_windows(raw: bytes) -> None:
    """Write through Python's stream: a console's descriptor would take UTF-8 for its own code page."""
    rest = memoryview(raw)
    try:
        while rest:
            rest = rest[sys.stdout.buffer.write(rest) :]
        sys.stdout.buffer.flush()
    except OSError as error:
        if error.errno == errno.EINVAL:  # this is how Windows reports a closed pipe
            raise BrokenPipeError from error
        raise


class ProgressPrinter:
    """Call it with a line of progress. It prints one to stderr every few seconds, and drops the others."""

    def __init__(self) -> None:
        self._next_s = time.monotonic() + PROGRESS_S

    def __call__(self, text: str) -> None:
        if time.monotonic() >= self._next_s:
            self._next_s = time.monotonic() + PROGRESS_S
            click.echo(as_line(text), err=True)


def reader_has_gone() -> bool:
    """Return whether stdout is a pipe that nobody reads any more."""
    if sys.platform == "win32":
        return False  # only the next write would show it
    poll = select.poll()
    poll.register(sys.stdout.fileno(), 0)
    return any(events & select.POLLERR for _, events in poll.poll(0))


def print_text(text: str) -> None:
    """Print a text to stdout, at once, with its controls escaped. Its line breaks stay; see `print_lines`."""
    write_out(f"{without_controls(text)}\n".encode(errors="backslashreplace"))


def print_lines(*lines: str) -> None:
    """Print lines to stdout, at once. They may hold what users have written, and each stays one line."""
    if lines:
        print_text("\n".join(map(as_line, lines)))


def print_traceback(traceback: str | None) -> None:
    """Print a traceback, if there is one. It is indented, so that an error's text can't pass for a field."""
    if traceback:
        print_text(as_entry(traceback.rstrip("\n")))


def tell(text: str) -> None:
    """Print a note or a warning to stderr, after the program's name."""
    click.echo(f"raftstate: {as_entry(text)}", err=True)


def print_json(value: object) -> None:
    """Print one line of JSON to stdout, at once."""
    print_text(json.dumps(value))


def raw_argument(argument: str) -> bytes:
    """Return the bytes of a command line argument."""
    return os.fsencode(argument)


def parse_json(text: str, what: str) -> Any:
    """Parse an argument. Raises `DecodeError`, `UnicodeDecodeError`, or InvalidArgumentError if too deep."""
    try:
        return msgspec.json.decode(raw_argument(text))
    except RecursionError:
        from raftstate.models.codec.nesting import too_deep  # `serve` needs no models

        raise InvalidArgumentError(too_deep(what)) from None


def is_number(word: str) -> bool:
    """Return whether an argument is a whole number. `int` refuses thousands of digits."""
    return word.isdecimal() and len(word) <= 100


def interval_arguments(
    start: str | None, end: str | None, prefix: str | None, open_start: str | None
) -> tuple[bytes | None, bytes | None, bytes | None]:
    """Return START, END and the prefix of a command that reads a range. Raises `InvalidArgumentError`."""
    if prefix == START and start is not None and end is None:
        start, prefix = None, start
    if prefix == START:
        raise InvalidArgumentError("give PREFIX --prefix, or --prefix PREFIX, and no END", field="prefix")
    if prefix is not None and (start is not None or end is not None):
        raise InvalidArgumentError("give START and END, or --prefix, not both", field="prefix")
    if start is not None and end is None:
        raise InvalidArgumentError(
            "START needs an END. Give --prefix for the keys that begin with it, or --start for all keys from"
            " there on",
            field="start",
        )
    if open_start is not None:
        if start is not None or prefix is not None:
            raise InvalidArgumentError("give --start without START, END or --prefix", field="start")
        start = open_start
    first, last, stem = (None if each is None else raw_argument(each) for each in (start, end, prefix))
    return first, last, stem


def bytes_field(name: str, raw: bytes) -> dict[str, str]:
    """Return bytes as a JSON field: as text under `name` if they are UTF-8, else as base64 under
    `name`_base64.
    """
    try:
        return {name: raw.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(raw).decode()}


def pair_fields(pair: KeyValue, *, with_value: bool = True) -> dict[str, object]:
    """Return a pair as a JSON object. The lease is text, because some JSON readers lose digits of 64-bit
    numbers.
    """
    return {
        **bytes_field("key", pair.key),
        **(bytes_field("value", pair.value) if with_value else {}),
        "create_revision": pair.create_revision,
        "mod_revision": pair.mod_revision,
        "version": pair.version,
        "lease": str(pair.lease),
    }


def pair_line(pair: KeyValue, *, keys_only: bool = False) -> str:
    """Return a pair on one line, with a tab between key and value."""
    return printable(pair.key) + ("" if keys_only else "\t" + printable(pair.value))


def write_lines(lines: Iterable[str]) -> None:
    """Write lines to stdout in one go."""
    write_out("".join(f"{line}\n" for line in lines).encode())


def printable(raw: bytes) -> str:
    """Return bytes as text on one line, with Python escapes for anything unprintable."""
    return one_line(raw.replace(b"\\", b"\\\\").decode("utf-8", errors="backslashreplace"))


def one_line(text: str) -> str:
    """Escape what is unprintable in a text. Backslashes stay single, so a command in it still works."""
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)


@contextmanager
def interrupted_once() -> Iterator[None]:
    """Raise KeyboardInterrupt at the first SIGINT or SIGTERM, or when the terminal is closed. Later signals
    don't disturb the cleanup.
    """
    asked = False

    def interrupt(signum: int, frame: FrameType | None) -> None:
        nonlocal asked
        if not asked:
            asked = True
            raise KeyboardInterrupt

    signals = [signal.SIGINT, signal.SIGTERM]
    # Windows has no SIGHUP, and nohup wants it ignored.
    if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        signals.append(signal.SIGHUP)
    with handling(signals, interrupt):
        yield


@contextmanager
def handling(signals: Iterable[int], handler: Callable[[int, FrameType | None], None]) -> Iterator[None]:
    """Give some signals to `handler` until the block ends."""
    previous = {each: signal.signal(each, handler) for each in signals}
    try:
        yield
    finally:
        for each, earlier in previous.items():
            signal.signal(each, earlier)


def cell(text: str | None) -> Text:
    """Return a cell of a table. A str would be parsed as markup."""
    from rich.text import Text

    return Text(printable((text or "").encode()))


def plain_cell(text: str | Text) -> Text:
    """Return a cell that is no markup. Unlike `cell`, this is for a text whose backslashes are escapes."""
    from rich.text import Text

    return Text(as_line(text)) if isinstance(text, str) else text


def short_cell(text: str, length_max: int = 60) -> Text:
    """Return a cell with the beginning of a long text."""
    return cell(text if len(text) <= length_max else f"{text[:length_max]}...")


def format_time(at: datetime | None) -> str:
    """Return a time for a table; empty for None."""
    return "" if at is None else f"{at:%Y-%m-%d %H:%M:%S}"


def json_text(value: object) -> str:
    """Return a value as JSON for people: characters beyond ASCII are not escaped."""
    return json.dumps(plain(value), ensure_ascii=False)


def plain(value: object) -> Any:
    """Return a value as data that JSON can hold."""
    return msgspec.to_builtins(value, enc_hook=str, str_keys=True)


def hide_warnings_of_losses() -> None:
    """Leave out the client's warnings of a lost lock or lease, for a command that reports the loss itself."""
    if logging.lastResort is not None:  # the handler that prints the client's warnings
        logging.lastResort.addFilter(_is_not_about_a_loss)


def _is_not_about_a_loss(record: logging.LogRecord) -> bool:
    return " is lost" not in record.getMessage()
