"""Converts an exception to a form that can be stored, and rebuilds it in another process."""

from __future__ import annotations

import os
import sys
import traceback
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any

import msgspec

from raftstate._util.address import hide_secrets
from raftstate.models.codec import codec

_TEXT_MAX = 1_000
_TRACEBACK_MAX = 4_000
_ARGUMENTS_BYTES_MAX = 2_000
_SEARCHED_MAX = 50_000
"""Secrets are hidden before a text is cut, since a cut may remove their names. This bounds the time."""
_PACKAGE = f"{Path(__file__).parents[2]}{os.sep}"


class Failure(msgspec.Struct, frozen=True, omit_defaults=True):
    """Why a try has failed. `text` and `traceback` are shown to people, so their secrets are hidden.

    `module`, `name`: the class of the exception; empty: there was none. `arguments`: empty if they can't be
    kept. `is_final`: the job must not run again. `details`: the data of a dead job's exception.
    `not_before_ms`: a step was asked to wait until then, so the next try must not come earlier.
    """

    text: str
    traceback: str = ""
    module: str = ""
    name: str = ""
    arguments: bytes = b""
    is_final: bool = False
    details: bytes = b""
    not_before_ms: int = 0


def failure_of(error: BaseException) -> Failure:
    """Return what is stored of an exception. This never raises, because that would end a worker."""
    text = _shown(text_of(error))
    trace = hide_secrets(escape_surrogates(_format_traceback(error, text))[-_SEARCHED_MAX:])
    if len(trace) > _TRACEBACK_MAX:
        trace = f"...{trace[3 - _TRACEBACK_MAX :]}"
    try:
        arguments = codec.encode(error.args)
    except Exception:  # noqa: BLE001 - they are no data, or they refuse to be read
        arguments = b""
    is_small = len(arguments) <= _ARGUMENTS_BYTES_MAX
    module, _, name = path_of(type(error)).partition(":")
    return Failure(text, trace, module, name, arguments if is_small else b"")


def text_of(error: BaseException) -> str:
    """Return the class and the message of an exception, with its secrets."""
    return f"{type(error).__name__}: {message_of(error)}".removesuffix(": ")


def _shown(text: str) -> str:
    return hide_secrets(text[:_SEARCHED_MAX])[:_TEXT_MAX]


def message_of(error: BaseException) -> str:
    """Return `str(error)` in a form that can be stored, even if its `__str__` fails."""
    try:
        return escape_surrogates(str(error))
    except Exception:  # noqa: BLE001 - the text says so, in the words of Python's tracebacks
        return "<exception str() failed>"


def _format_traceback(error: BaseException, text: str) -> str:
    frames = skip_worker_frames(error.__traceback__)
    try:
        formatted = traceback.TracebackException(type(error), error, frames, compact=True)
        _drop_own_frames(formatted)
        return "".join(formatted.format())
    except Exception:  # noqa: BLE001 - its `__getattr__`, or a cause's, has failed; the frames are still known
        stack = [
            (frame.f_code.co_filename, line, frame.f_code.co_name, None)
            for frame, line in traceback.walk_tb(frames)
        ]
        return f"Traceback (most recent call last):\n{''.join(traceback.format_list(stack))}{text}\n"


def skip_worker_frames(trace: TracebackType | None) -> TracebackType | None:
    """Leave out the worker's own frames before the user's function."""
    frame = trace
    while frame is not None and frame.tb_frame.f_globals.get("__name__", "").startswith("raftstate."):
        frame = frame.tb_next
    return frame or trace


def _drop_own_frames(formatted: traceback.TracebackException) -> None:
    """Leave out raftstate's frames between the user's, which would bury them. The frame that raised stays."""
    pending = [formatted]
    while pending:
        each = pending.pop()
        if user_frames := [frame for frame in each.stack[:-1] if not frame.filename.startswith(_PACKAGE)]:
            each.stack[:-1] = user_frames
        pending += filter(None, (each.__cause__, each.__context__, *(each.exceptions or ())))


def escape_surrogates(text: str) -> str:
    """Return a text that UTF-8 can encode."""
    return text.encode(errors="backslashreplace").decode()


def add_note(error: Exception, note: str) -> None:
    """Do what `error.add_note` does, also for a frozen dataclass."""
    vars(error)["__notes__"] = [*vars(error).get("__notes__", ()), note]


def path_of(kind: type) -> str:
    """Return the stored name of a class, "module:qualname". A child process has another name for __main__."""
    return f"{kind.__module__.replace('__mp_main__', '__main__')}:{kind.__qualname__}"


def loaded_class(module: str, name: str) -> type[Any] | None:
    """Return a class by its qualified name; None: this process has not imported it."""
    # Nothing is imported, so a writer to the queue can't make its readers run arbitrary code.
    kind: object = sys.modules.get(module)
    for part in name.split("."):
        kind = getattr(kind, "__dict__", {}).get(part)
    return kind if isinstance(kind, type) else None


def rebuild_exception(failure: Failure) -> Exception | None:
    """Rebuild a stored exception; None: this process lacks its class, or can't construct it."""
    kind = loaded_class(failure.module, failure.name)
    # A coroutine can't raise StopIteration.
    if kind is not None and issubclass(kind, Exception) and not issubclass(kind, StopIteration):
        with suppress(Exception):  # its constructor wants other arguments; the caller gets JobFailedError
            error = kind(*codec.decode(failure.arguments))
            if _shown(text_of(error)) == _shown(failure.text):
                return error
    return None
