"""What is stored of an exception."""

from __future__ import annotations

import traceback
from types import TracebackType

import msgspec

from raftstate.errors import InvalidArgumentError
from raftstate.models.codec import codec

_TEXT_MAX, _TRACEBACK_MAX, _ARGUMENTS_BYTES_MAX = 1_000, 4_000, 2_000


class Failure(msgspec.Struct, frozen=True, omit_defaults=True):
    """Why a try has failed.

    `module`, `name`: the class of the exception; empty: there was none. `arguments`: empty if they can't be
    kept. `is_final`: the job must not run again.
    """

    text: str
    traceback: str = ""
    module: str = ""
    name: str = ""
    arguments: bytes = b""
    is_final: bool = False


def failure_of(error: BaseException) -> Failure:
    """Return what is stored of an exception."""
    kind = type(error)
    told = traceback.TracebackException(kind, error, from_the_function(error.__traceback__), compact=True)
    text = _storable(f"{kind.__name__}: {told}".removesuffix(": "))[:_TEXT_MAX]
    trace = _storable("".join(told.format()))[-_TRACEBACK_MAX:]
    try:
        arguments = codec.encode(error.args)
    except InvalidArgumentError:
        arguments = b""
    is_small = len(arguments) <= _ARGUMENTS_BYTES_MAX
    module = "__main__" if kind.__module__ == "__mp_main__" else kind.__module__  # its name in a child
    return Failure(text, trace, module, kind.__qualname__, arguments if is_small else b"")


def from_the_function(trace: TracebackType | None) -> TracebackType | None:
    """Leave out the worker's own frames before the user's function."""
    rest = trace
    while rest is not None and rest.tb_frame.f_globals.get("__name__", "").startswith("raftstate."):
        rest = rest.tb_next
    return rest or trace


def _storable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()
