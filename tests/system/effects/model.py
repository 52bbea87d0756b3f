"""Says how a part of a program can end, whatever the faults and the timing are."""

from __future__ import annotations

import raftstate
from tests.system.effects.programs import Block, Child, Map, Parallel, Part, Receive, Step, Try


class ServiceError(Exception):
    pass


class FlakyError(ServiceError):
    pass


class BrokenError(ServiceError):
    pass


CLASSES: dict[str, type[BaseException]] = {
    each.__name__: each
    for each in (
        FlakyError,
        BrokenError,
        ServiceError,
        raftstate.NonRetryableError,
        raftstate.InvalidArgumentError,
        raftstate.StepFailedError,
        raftstate.WaitTimeoutError,
        raftstate.DeadlineError,
        raftstate.JobCancelled,
        Exception,
    )
}
OK = "ok"
WORKER_DIED = "its worker died"
_KEPT_FLAKY = "FlakyError, kept"
"""Other calls may have followed the error. Then it may be stored for good, and `retry()` must leave it."""


def name_of(error: BaseException) -> str:
    """Return the name of an error as the model knows it."""
    if isinstance(error, raftstate.JobFailedError) and WORKER_DIED in str(error):
        return WORKER_DIED
    if isinstance(error, raftstate.InvalidArgumentError) and "Decimal" not in str(error):
        return "another InvalidArgumentError"
    return (
        "InvalidArgumentError" if isinstance(error, raftstate.InvalidArgumentError) else type(error).__name__
    )


def possible_ends(block: Block) -> set[str]:
    """Return the errors that can leave a block in one run, and OK if it can get to its end."""
    return {_plain(end) for end in _of_block(block)}


def lasting_ends(block: Block) -> set[str]:
    """Return how a job can end if it is retried for as long as its flaky steps fail."""
    return {_plain(end) for end in _of_block(block) - {"FlakyError"}}


def _plain(end: str) -> str:
    return end.partition(",")[0]


def _of_block(block: Block) -> set[str]:
    ends = {OK}
    for part in block:
        if OK in ends:
            ends = ends - {OK} | _of_part(part)
    return ends


def _of_part(part: Part) -> set[str]:
    match part:
        case Step():
            return _of_step(part)
        case Receive(timeout_s=float()):
            return {"WaitTimeoutError"}
        case Child():
            return _of_block(part.body)
        case Map():  # it raises the error of its first item that has one
            return _of_block(part.items)
        case Parallel():
            return _of_all([_of_block(branch) for branch in part.branches])
        case Try():
            ends = _of_block(part.body)
            if part.catches is not None:
                caught = {
                    end for end in ends - {OK} if issubclass(CLASSES[_plain(end)], CLASSES[part.catches])
                }
                ends = ends - caught | (_of_block(part.handler) if caught else set())
            return _of_all([ends, _of_block(part.final)]) if part.final else ends
    return {OK}


def _of_all(blocks: list[set[str]]) -> set[str]:
    """Return the ends of blocks that all run, even if one fails."""
    errors = {_KEPT_FLAKY if end == "FlakyError" else end for ends in blocks for end in ends - {OK}}
    return errors | ({OK} if all(OK in ends for ends in blocks) else set())


def _of_step(step: Step) -> set[str]:
    if step.keeps_errors:  # a flaky one gets further if its worker dies before the error is stored
        return {"StepFailedError", OK} if step.kind == "flaky" else {"StepFailedError"}
    return {
        "good": {OK},
        "flaky": {OK, "FlakyError"} if step.fails > step.retries else {OK},
        "broken": {"BrokenError"},
        "fatal": {"NonRetryableError"},
        "unstorable": {"InvalidArgumentError"},
    }[step.kind]
