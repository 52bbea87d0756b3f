"""Maps raftstate's errors to HTTP statuses and JSON bodies."""

from __future__ import annotations

import msgspec

from raftstate import errors

STATUSES: dict[type[errors.RaftstateError], int] = {
    errors.InvalidArgumentError: 400,
    errors.UnauthenticatedError: 401,
    errors.PermissionDeniedError: 403,
    errors.OutOfRangeError: 404,
    errors.ConflictError: 409,
    errors.FailedPreconditionError: 409,
    errors.ResourceExhaustedError: 429,
    errors.UnimplementedError: 501,
    errors.NoLeaderError: 503,
    errors.DeadlineError: 503,
    errors.IndefiniteError: 504,
}
"""All other errors are 500."""
_NAMED_FOR_SUBCLASSES = errors.DeadlineError, errors.OutOfRangeError
"""Their subclasses are reported under these names, because existing programs compare the name."""


class Failure(msgspec.Struct, frozen=True):
    """An error.

    `error`: its class in the Python client. `field`: the argument that is wrong, or empty. `outcome`:
    "not_applied", or "unknown" if a change may have been made.
    """

    error: str
    message: str
    field: str
    outcome: str
    status: int


def failure_of(error: errors.RaftstateError) -> Failure:
    """Return what a visitor is told about an error."""
    status = next((status for kind, status in STATUSES.items() if isinstance(error, kind)), 500)
    kind = next((kind for kind in _NAMED_FOR_SUBCLASSES if isinstance(error, kind)), type(error))
    return Failure(kind.__name__, error.message, error.field, error.outcome, status)
