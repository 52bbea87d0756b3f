"""Serves the middleware that sets a session's cookie.

The cookie leaves with the response's headers. A stream, a WebSocket or a background task may change the
session after that, also from several tasks at once. Those changes are saved, but the id must stay.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator
from functools import cached_property
from typing import Any

from raftstate.errors import FailedPreconditionError, RaftstateError
from raftstate.models.base import records
from raftstate.models.web_session.contents import Write
from raftstate.models.web_session.web_session import AsyncWebSession


class _OptionalCall(Coroutine[Any, Any, bool]):
    """A coroutine that need not be awaited: the real one, which would warn, is made at the first use."""

    def __init__(self, function: Callable[[], Coroutine[Any, Any, bool]]) -> None:
        self._function = function

    @cached_property
    def _call(self) -> Coroutine[Any, Any, bool]:
        return self._function()

    def __await__(self) -> Generator[Any, Any, bool]:
        return self._call.__await__()

    def send(self, value: Any, /) -> Any:
        return self._call.send(value)

    def throw(self, *error: Any) -> Any:
        return self._call.throw(*error)

    def close(self) -> None:
        self._call.close()


class ServedSession(AsyncWebSession):
    """The session of a request that the middleware serves. The functions of this module save it."""

    def __init__(self, unread: AsyncWebSession) -> None:
        super().__init__(unread._request)
        self._has_fixed_cookie = False
        """Whether the headers of a response with a status below 500 have left."""
        self._refused: dict[str, Write] = {}
        """What the last save could not write, because another request has ended the session or its id."""
        self._turn = asyncio.Lock()
        self._unknown_outcome: RaftstateError | None = None

    def log_in(self, owner: str) -> None:
        """Give it an owner and a new id. Raises `FailedPreconditionError` once the response has begun."""
        if self._has_fixed_cookie:
            raise FailedPreconditionError("a login needs a new cookie, so log in before the response begins")
        super().log_in(owner)

    def clear(self) -> None:
        """Log out, also without an owner: the site may note its user in a value."""
        self._request.log_out(self)

    def end(self) -> Coroutine[Any, Any, bool]:
        """Log out. Unless this is awaited, the middleware deletes the session before its next message."""
        self._request.log_out(self)
        return _OptionalCall(self._request.finish_logout)

    def delete(self) -> Coroutine[Any, Any, bool]:
        """Log out, as `end` does."""
        return self.end()

    async def save(self) -> bool:
        """Write what has changed. The write goes on if the caller is cancelled."""
        return await asyncio.shield(self._save_alone())

    async def _save_alone(self) -> bool:
        """Saves take turns, and run to their end. Else the next one would append the same items again."""
        async with self._turn:
            await self._request.finish_logout()
            if self._unknown_outcome is not None:
                raise self._unknown_outcome
            if self._has_fixed_cookie and not self.stored:
                return not self  # no cookie would open it
            writes = self._writes()
            try:
                is_saved = await super().save()
            except RaftstateError as error:
                if not error.definite:
                    self._unknown_outcome = error
                raise
            self._refused = {} if is_saved else writes
            return is_saved


def cookie_age_ms(session: AsyncWebSession) -> int:
    """Return how long ago the cookie of a stored session was last sent."""
    record = session._request.record
    assert record is not None
    return records.now_ms() - (record.issued_ms or record.created_ms)


async def save_for_response(
    session: ServedSession, cookie_id: str | None, had_values: bool, renew_after_ms: int | None
) -> bool:
    """Save a session, with a new id if it was emptied. Return whether the response must set the cookie.

    `cookie_id` and `had_values` describe the request's start. `renew_after_ms`: the age at which an unchanged
    cookie is sent again; None: never.
    """
    request = session._request
    # A site that does not use `log_in` may also log out by deleting its only key.
    is_emptied = had_values and not session and session.owner is None
    if session.stored and is_emptied:
        request.change_id(is_emptied=True)
    elif session.stored and renew_after_ms is not None:
        request.is_reissued = cookie_age_ms(session) >= renew_after_ms
    is_saved = await session.save()
    session._has_fixed_cookie = True
    is_reissued, request.is_reissued = request.is_reissued, False
    # If the save has failed, a dead id stays in the browser: the answer to a login may have replaced it.
    return is_saved and (cookie_id != (session.id if session.stored else None) or is_reissued)


def keep_cookie(session: ServedSession) -> None:
    """Let `save_late_changes` save values for a response without headers, unless they need a new cookie."""
    if not session._request.has_new_secret:
        session._has_fixed_cookie = True


async def save_late_changes(session: ServedSession) -> None:
    """Carry out a logout. If the response has begun, also save what has changed since.

    Raises `FailedPreconditionError`, once for each change, if another request has ended the session.
    """
    if session._request.is_logging_out:
        await asyncio.shield(session._request.finish_logout())
    if not session._has_fixed_cookie or not session.stored:
        return
    changed = [key for key, write in session._writes().items() if write != session._refused.get(key)]
    if changed and not await session.save() and session.stored:  # else this request has logged out
        raise FailedPreconditionError(
            f"session[{changed[0]!r}] was not saved, because the session has ended or has a new id, as after"
            " a login in another tab; let the visitor connect again"
        )


def check_nothing_is_lost(session: ServedSession) -> None:
    """Raise `FailedPreconditionError` if a session has got its first value too late for a cookie."""
    if session._has_fixed_cookie and not session.stored and session:
        raise FailedPreconditionError(
            f"session[{next(iter(session))!r}] was not saved, because the visitor has no cookie; give a new"
            " session its first value before the response begins"
        )
