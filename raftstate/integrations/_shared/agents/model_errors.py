"""Decides whether to ask a model again after an error, and when.

The SDKs of providers have similar errors, and frameworks wrap them. So this reads attributes and class names
along the chain of causes, and imports no SDK.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import suppress
from email.utils import parsedate_to_datetime

_PASSING_STATUS = frozenset({408, 409, 425, 429, *range(500, 600)}) - {501, 505}
_PASSING_CLASSES = frozenset(
    {
        *("ConnectionError", "TimeoutError", "TransportError", "APIConnectionError"),  # Python, httpx, SDKs
        *("ModelConnectionError", "ModelRateLimitError", "ModelUnavailableError", "ModelServerError"),
        "ModelRequestTimeout",
    }
)
_PASSING_CODES = frozenset({"server_error", "rate_limit_exceeded", "overloaded_error"})
"""A stream that has begun has the status 200, so only the error's code or type shows a passing error."""


def is_passing(error: BaseException) -> bool:
    """Return whether the same request may work later."""
    for each in causes_of(error):
        codes = {str(getattr(each, name, "")) for name in ("code", "provider_error_code", "type")}
        if "insufficient_quota" in codes:  # it comes as 429, but lasts until somebody pays
            return False
        if codes & _PASSING_CODES or _PASSING_CLASSES & {kind.__name__ for kind in type(each).__mro__}:
            return True
        if isinstance(each, BaseExceptionGroup):  # all fallback models have failed
            return any(map(is_passing, each.exceptions))
        status = getattr(each, "status_code", None)
        if isinstance(status, int) and status >= 400:
            return status in _PASSING_STATUS
    return False


def is_refusal(error: BaseException) -> bool:
    """Return whether the server has refused the request's arguments. Such a request costs nothing."""
    return any(getattr(each, "status_code", None) in (400, 422) for each in causes_of(error))


def retry_after_s(error: BaseException, attempt: int) -> float | None:
    """Return how long the provider has asked us to wait; None: it has not."""
    for each in causes_of(error):
        headers = getattr(getattr(each, "response", None), "headers", None) or {}
        for text, unit_s in (
            (getattr(each, "retry_after", None), 1),
            (headers.get("retry-after-ms"), 0.001),
            (headers.get("retry-after"), 1),
        ):
            with suppress(TypeError, ValueError):
                seconds = float(text) * unit_s  # type: ignore[arg-type]
                if math.isfinite(seconds):
                    return seconds
        with suppress(TypeError, ValueError):
            return parsedate_to_datetime(headers.get("retry-after", "")).timestamp() - time.time()
    return None


def causes_of(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error, its cause, and so on."""
    for _ in range(10):  # causes may form a cycle
        if error is not None:
            yield error
            error = error.__cause__
