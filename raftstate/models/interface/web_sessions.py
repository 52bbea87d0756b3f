"""Serves the middleware that sets a session's cookie."""

from __future__ import annotations

from raftstate.models.base import records
from raftstate.models.web_session.web_session import AsyncWebSession


def cookie_age_ms(session: AsyncWebSession) -> int:
    """Return how long ago the cookie of a stored session was last sent."""
    record = session._request.record
    assert record is not None
    return records.now_ms() - (record.issued_ms or record.created_ms)


def is_cleared_but_logged_in(session: AsyncWebSession) -> bool:
    """Return whether this request has called `clear`, which has left an earlier login in place."""
    return session._was_cleared and session.owner is not None and not session._request.has_logged_in


async def save_for_response(
    session: AsyncWebSession, cookie_id: str | None, had_values: bool, renew_after_ms: int | None
) -> bool:
    """Save a session, with a new id if it was emptied. Return whether the response must set the cookie.

    `cookie_id` and `had_values` describe the request's start. `renew_after_ms`: the age at which an unchanged
    cookie is sent again; None: never.
    """
    # A site that does not use `log_in` may also log out by deleting its only key.
    is_emptied = had_values and not session and session.owner is None
    if session.stored and (session._was_cleared or is_emptied):
        session._request.change_id(is_emptied=not session._was_cleared)
    elif session.stored and renew_after_ms is not None:
        session._request.is_reissued = cookie_age_ms(session) >= renew_after_ms
    if not await session.save():
        return False  # a dead id is left in the browser: by now, the answer to a login may have replaced it
    return cookie_id != (session.id if session.stored else None) or session._request.is_reissued
