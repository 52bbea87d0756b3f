"""What is stored of the end of a job's function, and the exception that others get for it."""

from __future__ import annotations

import msgspec

from raftstate.errors import InvalidArgumentError, JobCancelledError, JobFailedError
from raftstate.models.base.failures import Failure, add_note, failure_of, from_the_function, made_again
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
    if isinstance(error, ExceptionGroup) and error.split(JobCancelledError)[1] is None:
        return raised(error.exceptions[0])  # a task group has wrapped it, and the job must end as cancelled
    if isinstance(error, SystemExit | KeyboardInterrupt | StopIteration):
        # `result` can't raise these again, and their own text, such as "2", says too little.
        told = JobFailedError(f"the function raised {error!r}")
        told.__cause__, error = error.with_traceback(from_the_function(error.__traceback__)), told
    return failure_of(error)


def exception_of(failure: Failure, what: str) -> Exception:
    """Return the worker's exception if this process can make it again, and else a `JobFailedError`."""
    error = made_again(failure) or JobFailedError(f"{what} has failed for good: {failure.text}")
    if failure.traceback:
        add_note(error, f"The worker of {what} told:\n{failure.traceback.rstrip()}")
    return error
