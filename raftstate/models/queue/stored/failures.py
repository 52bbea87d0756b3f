"""Encodes the result or the exception of a job's function, and rebuilds that exception for `job.result()`."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from raftstate.errors import DataLossError, InvalidArgumentError, JobCancelledError, JobFailedError
from raftstate.models.base import failures
from raftstate.models.base.arguments import check_bytes
from raftstate.models.base.failures import Failure, add_note, failure_of, loaded_class
from raftstate.models.base.steps.caught import Caught
from raftstate.models.base.steps.kept import is_final
from raftstate.models.codec import codec
from raftstate.protocol.effects import after_effects

RESULT_BYTES_MAX = 1_000_000
"""A result must fit into a transaction of any store."""


def encode_result(result: object) -> bytes | Failure:
    """Return a function's result as it is stored, or why it can't be."""
    try:
        encoded = codec.encode(result, "result")
        advice = "Write it to store.file(), and return the name"
        check_bytes("the result takes", encoded, RESULT_BYTES_MAX, advice=advice)
    except InvalidArgumentError as error:
        return msgspec.structs.replace(failure_of(error), is_final=True)  # its work must not be repeated
    return encoded


def encode_error(error: BaseException) -> Failure:
    """Return what is stored of an exception that a job's function has raised."""
    if isinstance(error, ExceptionGroup) and error.split(JobCancelledError)[1] is None:
        # A task group has wrapped the cancel, and the job must end as cancelled.
        return encode_error(error.exceptions[0])
    if isinstance(error, SystemExit | KeyboardInterrupt | StopIteration):
        # `result` can't raise these again, and their own text, such as "2", says too little.
        wrapper = JobFailedError(f"the function raised {error!r}")
        wrapper.__cause__ = error.with_traceback(failures.skip_worker_frames(error.__traceback__))
        error = wrapper
    if not isinstance(error, Exception):
        return failure_of(error)
    caught = Caught.of(error)
    details = msgspec.msgpack.encode(msgspec.structs.replace(caught, failure=Failure(caught.failure.text)))
    return msgspec.structs.replace(failure_of(error), is_final=is_final(error), details=details)


def unstorable_end(refusal: InvalidArgumentError, failure: Failure | None = None) -> Failure:
    """Return the final failure of a try whose end the store has refused. `failure`: that of the try."""
    text = f"its end can't be stored: {refusal}"
    if failure is not None:
        text += f". Are the names of its steps or children too long? The try has failed with {failure.text}"
    return Failure(text, is_final=True)


def exception_of(failure: Failure, what: str) -> Exception:
    """Return the worker's exception if this process has its class, and else a `JobFailedError`.

    If the class's constructor can't rebuild it, the result is an instance of both classes.
    """
    error = failures.rebuild_exception(failure)
    message = f"{what} has failed for good: {failure.text}"
    with suppress(DataLossError):  # a stored failure may lack its details
        caught = codec.decode_row(failure.details, Caught, "the error of a job")
        text = caught.failure.text or failure.text  # with its secrets, if the details have a copy
        caught = msgspec.structs.replace(caught, failure=msgspec.structs.replace(failure, text=text))
        if error is not None:
            error = caught.restore_attributes(error)
        elif loaded_class(failure.module, failure.name) is not None:
            error = caught.stand_in(f"{what} has failed for good: {text}", is_from_child=True)
            for name, value in vars(JobFailedError(message)).items():
                if name not in caught.missing and not hasattr(type(error), name):
                    vars(error).setdefault(name, value)
    if error is None:
        error = JobFailedError(message)
    if failure.traceback:
        add_note(error, f"The worker of {what} told:\n{failure.traceback.rstrip()}")
    return after_effects(error)
