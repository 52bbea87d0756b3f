"""The log output of nodes: events with named values, through Python's logging.

A node may run within somebody else's program and must not change its logging setup. So loggers are ordinary
`logging` loggers, named after their modules, and without a handler only warnings reach stderr. `serve`
configures its own process with `to_stderr`.
"""

from __future__ import annotations

import json
import logging
import os
import re
import sys
import threading
from collections import OrderedDict
from collections.abc import Callable, Mapping
from concurrent.futures import wait
from contextlib import suppress
from datetime import UTC, datetime
from functools import partialmethod
from typing import Any, TextIO

from raftstate._util.address import hide_secrets
from raftstate._util.exit_cleanup import at_end
from raftstate._util.text import as_entry
from raftstate._util.threads import Workers, on_own_thread


class Logger:
    """The logger of a module: `log.info("leader", node=1, term=7)`. `exc_info` is as in `logging`."""

    def __init__(self, name: str) -> None:
        self._logger = logging.getLogger(name)
        self._logger.addFilter(_escape_traceback)

    def _log(self, level: int, event: str, /, *, exc_info: Any = None, **values: object) -> None:
        """Pass an event to `logging`. On the store's own threads, let another thread do it.

        Handlers have locks. The program may hold one while it waits for the store, for instance if a signal
        handler saves something in the middle of a log call.
        """
        if not self._logger.isEnabledFor(level):
            return
        if exc_info is True:
            exc_info = sys.exc_info()  # another thread would not find the exception
        # A sentence for any handler, and the values for ours.
        sentence = as_entry(" ".join([event, *(f"{name}={value}" for name, value in values.items())]))
        options = {"exc_info": exc_info, "extra": {"event": event, "values": values}}
        if on_own_thread():
            _log_thread.submit(self._logger.log, level, sentence, **options)
        else:
            self._logger.log(level, sentence, **options)

    debug = partialmethod(_log, logging.DEBUG)
    info = partialmethod(_log, logging.INFO)
    warning = partialmethod(_log, logging.WARNING)
    error = partialmethod(_log, logging.ERROR)
    critical = partialmethod(_log, logging.CRITICAL)
    exception = partialmethod(_log, logging.ERROR, exc_info=True)


_log_thread = Workers("raftstate-logs")


def _flush() -> None:
    _log_thread.submit(lambda: None).result()  # the thread runs its jobs in order


at_end(_flush)


def get_logger(name: str) -> Logger:
    """Return the logger of a module."""
    return Logger(name)


def hiding_logger(name: str) -> logging.Logger:
    """Return a logger of `logging` whose records show no secrets, and are escaped by `as_entry`."""
    logger = logging.getLogger(name)
    logger.addFilter(_hide_in_record)
    logger.addFilter(_escape_message)
    logger.addFilter(_escape_traceback)
    return logger


def _hide_in_record(record: logging.LogRecord) -> bool:
    """Change a record only if it has a secret, since error trackers read its `args` and `exc_info`."""
    with suppress(Exception):  # an argument can't be shown; the handler reports that
        trace = logging.Formatter().formatException(record.exc_info) if record.exc_info else ""
        safe_trace = hide_secrets(trace)
        if safe_trace != trace:
            record.exc_info = None
            record.exc_text = safe_trace
        message = record.getMessage()
        safe_message = hide_secrets(message)
        if safe_message != message:
            record.msg = safe_message
            record.args = ()
    return True


def _escape_message(record: logging.LogRecord) -> bool:
    """Keep the record's template if escaping its arguments is enough, since error trackers group by it."""
    with suppress(Exception):  # an argument can't be shown; the handler reports that
        message = record.getMessage()
        escaped = as_entry(message)
        if escaped != message and isinstance(record.args, tuple):
            record.args = tuple(map(_escape_argument, record.args))
        if escaped != record.getMessage():
            record.msg = escaped
            record.args = ()
    return True


def _escape_argument(argument: object) -> object:
    text = str(argument)
    escaped = as_entry(text)
    return argument if escaped == text else escaped


def _escape_traceback(record: logging.LogRecord) -> bool:
    """Set the text that formatters print in place of `exc_info`, which stays for error trackers."""
    if record.exc_info and not record.exc_text:
        record.exc_text = logging.Formatter().formatException(record.exc_info)
    if record.exc_text:
        record.exc_text = as_entry(record.exc_text)
    return True


_CAUSES_MAX = 4_096
_causes: OrderedDict[int, object] = OrderedDict()
"""The hashes of the causes that were logged, oldest first. A hash keeps no object alive."""


def warn_once(logger: logging.Logger, cause: object, message: str, *arguments: object) -> None:
    """Log a warning, unless this process has logged the same `message` for the same `cause`.

    `message` and `arguments` are as in `logging`. Only the latest `_CAUSES_MAX` causes are remembered.
    """
    this_call = object()
    # `setdefault` is atomic. A lock could stay locked in a forked child, or block a signal handler.
    if _causes.setdefault(hash((message, cause)), this_call) is not this_call:
        return
    if len(_causes) > _CAUSES_MAX:
        _causes.popitem(last=False)
    logger.warning(message, *arguments, stacklevel=2)


def calling_line() -> str:
    """Return the file and line from which the program has called raftstate."""
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("raftstate."):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


def reset_warnings() -> None:
    """Let `warn_once` log each cause again. This keeps tests independent of each other."""
    _causes.clear()


def to_stderr(level: str, format: str = "text") -> None:
    """Print this process's log to stderr. stdout is for requested output. See `Repeats` for what it omits.

    Messages of libraries have the same form, from warnings on, because programs that read JSON lines need
    nothing else in between.

    Args:
        level: debug, info, warning or error.
        format: text for people; or json, one object per line with timestamp (UTC), level, logger, event and
            the event's values.
    """
    handler = _ThreadedHandler(sys.stderr)
    handler.addFilter(Repeats())
    handler.setFormatter(_Formatter(_RENDERERS[format]))
    ours = logging.getLogger("raftstate")
    ours.handlers = [handler]
    ours.setLevel(level.upper())
    ours.propagate = False
    others = logging.getLogger()
    others.handlers = [handler]
    others.setLevel(logging.WARNING)
    logging.captureWarnings(capture=True)
    if format == "json":
        _quiet_others()


WRITE_WAIT_S = 0.005
WAITING_LINES_MAX = 10_000


class _ThreadedHandler(logging.Handler):
    """Writes lines on a thread, because the stream may be a full pipe, or a file on a disk that hangs.

    If no other line waits, the caller waits a moment for its own, so that a crash does not lose it. If too
    many wait, further ones are dropped, and a warning says how many.
    """

    def __init__(self, stream: TextIO) -> None:
        super().__init__()
        self._stream = stream
        self._thread = Workers("raftstate-stderr")
        self._submitted = 0
        self._written = 0
        self._dropped = 0

    def emit(self, record: logging.LogRecord) -> None:
        """Pass a record to the thread. `logging` holds the handler's lock."""
        waiting = self._submitted - self._written
        if waiting >= WAITING_LINES_MAX:
            self._dropped += 1
            return
        try:
            text = f"{self.format(record)}\n"
        except Exception:  # noqa: BLE001 - reported as by any handler
            self.handleError(record)
            return
        if self._dropped:
            note = logging.LogRecord("raftstate.logs", logging.WARNING, "", 0, "log lines dropped", (), None)
            note.values = {"count": self._dropped}
            text = f"{self.format(note)}\n{text}"
            self._dropped = 0
        self._submitted += 1
        writing = self._thread.submit(self._write, record, text)
        if not waiting:
            wait([writing], WRITE_WAIT_S)

    def _write(self, record: logging.LogRecord, text: str) -> None:
        try:
            self._stream.write(text)
            self._stream.flush()
        except (OSError, ValueError):
            self.handleError(record)
        finally:
            self._written += 1

    def flush(self) -> None:
        """Wait until all lines are written. `logging` calls this at the end of the process."""
        if self._submitted > self._written:
            self._thread.submit(lambda: None).result()


def _quiet_others() -> None:
    """Silence other output: gRPC's core prints to stderr, and Python prints uncaught exceptions."""
    if os.environ.get("GRPC_VERBOSITY", "ERROR") == "ERROR":  # the client's default; may be overridden
        os.environ["GRPC_VERBOSITY"] = "NONE"  # errors are raised anyway
    log = get_logger("raftstate.logs")
    sys.excepthook = lambda kind, error, trace: log.critical("crashed", exc_info=error)
    threading.excepthook = lambda thrown: log.error("a thread crashed", exc_info=thrown.exc_value)
    sys.unraisablehook = lambda thrown: log.error("error ignored", exc_info=thrown.exc_value)


REPEATED_S = 10.0
"""A warning that comes again this soon is a repeat."""
QUIET_S = 60.0
"""How often a warning is printed that repeats all the time."""
_MEASURED = re.compile(r"\d[\d,]{3,}(?:\.\d+)?|[\d.]+(?= (?:ms|s|MB)\b)")
"""Numbers that differ between two lines about the same problem: indexes, sizes, ports and times."""
_SEEN_MAX = 1_000


class _Seen:
    """A warning that was logged. `skipped`: how often since it was last printed, at `printed_s`."""

    def __init__(self, now_s: float) -> None:
        self.latest_s = now_s
        self.printed_s = now_s
        self.skipped = 0


class Repeats(logging.Filter):
    """Lets a warning or error that repeats quickly pass once a minute, with the number of skipped lines as
    `repeated`. A full disk or a stranger at a port would otherwise fill the log.

    Everything below a warning passes: it reports single events, such as what an administrator did.
    """

    def __init__(self) -> None:
        super().__init__()
        self._seen: dict[tuple[str, str], _Seen] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to print a record."""
        if record.levelno < logging.WARNING:
            return True
        key = record.name, _MEASURED.sub("#", record.getMessage())
        now_s = record.created
        seen = self._seen.get(key)
        if seen is None or not 0 <= now_s - seen.latest_s < REPEATED_S:
            if len(self._seen) >= _SEEN_MAX:
                self._seen.clear()
            self._seen[key] = _Seen(now_s)
            return True
        seen.latest_s = now_s
        if now_s - seen.printed_s < QUIET_S:
            seen.skipped += 1
            return False
        record.values = {**getattr(record, "values", {}), "repeated": seen.skipped}
        self._seen[key] = _Seen(now_s)
        return True


_NODE_FIELDS = frozenset({"node", "peer", "sender", "to", "source", "leader", "members"})
"""The fields that hold ids of nodes. The core knows only the ids, and the log shows the names."""
_names: dict[int, str] = {}
_FORMER_NAMES_MAX = 3
"""A member is still mentioned for a while after its removal."""


def name_nodes(names: Mapping[int, str]) -> None:
    """Tell the log of this process the names of nodes by their ids, so that it always shows names."""
    former = sorted(_names.keys() - names.keys())
    for id in former[:-_FORMER_NAMES_MAX]:
        _names.pop(id, None)
    _names.update(names)


def _with_node_names(value: object) -> object:
    if isinstance(value, list):
        return [_with_node_names(each) for each in value]
    return _names.get(value, value) if isinstance(value, int) else value


class _Formatter(logging.Formatter):
    """Renders our events with their values, and the messages of libraries as events without any."""

    def __init__(self, render: Callable[[dict[str, str], Mapping[str, object], str], str]) -> None:
        super().__init__()
        self._render = render

    def format(self, record: logging.LogRecord) -> str:
        """Return what to print for a record."""
        head = {
            "timestamp": datetime.fromtimestamp(record.created, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "event": getattr(record, "event", None) or record.getMessage(),
        }
        values = {
            name: _with_node_names(value) if name in _NODE_FIELDS else value
            for name, value in getattr(record, "values", {}).items()
        }
        # Every line has the fields of the head. An event's value with the same name is renamed.
        values = {f"{name}_" if name in head else name: value for name, value in values.items()}
        thrown = record.exc_info
        return self._render(head, values, self.formatException(thrown) if thrown and thrown[0] else "")


def _as_text(head: dict[str, str], values: Mapping[str, object], trace: str) -> str:
    pairs = " ".join(f"{name}={_format_value(value)}" for name, value in sorted(values.items()))
    line = f"{head['timestamp']} [{head['level']:9}] {head['event']:30} {pairs}".rstrip()
    return as_entry(f"{line}\n{trace}" if trace else line)


def _format_value(value: object) -> str:
    """Return a value as text, in quotes if its end would otherwise be unclear."""
    is_plain = isinstance(value, str) and value.isprintable() and not set(value) & set(" =\"'")
    return str(value) if is_plain else repr(value)


def _as_json(head: dict[str, str], values: Mapping[str, object], trace: str) -> str:
    return json.dumps({**head, **values, **({"exception": trace} if trace else {})}, default=str)


_RENDERERS = {"text": _as_text, "json": _as_json}
