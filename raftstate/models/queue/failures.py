"""Stores the error of a job, and raises it again in another process."""

from __future__ import annotations

import sys
from contextlib import suppress

import msgspec

from raftstate.errors import InvalidArgumentError, JobFailedError
from raftstate.models.base.failures import Failure, failure_of, from_the_function
from raftstate.models.codec import codec

RESULT_BYTES_MAX = 1_000_000
"""A result must fit into a transaction of any store."""


def encoded_result(result: object) -> bytes | Failure:
    """Return a function's result as it is stored, or why it can't be."""
    try:
        encoded = codec.encode(result, "result")
        if len(encoded) > RESULT_BYTES_MAX:
            raise InvalidArgumentError(
                f"the result takes {len(encoded):,} bytes; the limit is {RESULT_BYTES_MAX:,}. Write it to"
                " store.file(), and return the name"
            )
    except InvalidArgumentError as error:
        return msgspec.structs.replace(failure_of(error), is_final=True)  # its work must not be repeated
    return encoded


def raised(error: BaseException) -> Failure:
    """Return what is stored of an exception that a job's function has raised."""
    if isinstance(error, SystemExit | KeyboardInterrupt | StopIteration):
        # `result` can't raise these again, and their own text, such as "2", says too little.
        told = JobFailedError(f"the function raised {error!r}")
        told.__cause__, error = error.with_traceback(from_the_function(error.__traceback__)), told
    return failure_of(error)


def exception_of(failure: Failure, what: str) -> Exception:
    """Return the worker's exception if this process can make it again, and else a `JobFailedError`."""
    error = _made_again(failure) or JobFailedError(f"{what} has failed for good: {failure.text}")
    if failure.traceback:
        error.add_note(f"The worker of {what} told:\n{failure.traceback.rstrip()}")
    return error


def _made_again(failure: Failure) -> Exception | None:
    # Nothing is imported, so whoever can write to a queue can't make its readers run other code.
    kind: object = sys.modules.get(failure.module)
    for name in failure.name.split("."):
        kind = getattr(kind, "__dict__", {}).get(name)
    # A coroutine can't raise StopIteration.
    if isinstance(kind, type) and issubclass(kind, Exception) and not issubclass(kind, StopIteration):
        with suppress(Exception):  # its constructor wants other arguments; the caller gets JobFailedError
            error = kind(*codec.decode(failure.arguments))
            if failure_of(error).text == failure.text:
                return error
    return None
