"""A session engine for Django: `SESSION_ENGINE = "raftstate.integrations.django_sessions"`.

Its sessions are those of `store.session`, and are merged in the same way. The user who has logged in is their
owner. As with Django's own engines, only a save moves the deadline.
"""

from __future__ import annotations

from typing import Any

from asgiref.sync import sync_to_async
from django.contrib.sessions.backends.base import CreateError, SessionBase, UpdateError
from django.contrib.sessions.exceptions import SessionInterrupted
from typing_extensions import override

from raftstate._util.private_names import PrivateNames, require
from raftstate.integrations.django_client import client
from raftstate.models.web_session.contents import Contents
from raftstate.models.web_session.request import SessionRequest
from raftstate.models.web_session.rows import SessionRecord, SessionRows

_USER = "_auth_user_id"
"""Where `django.contrib.auth` notes the user. Importing it from there would require that app."""
_DJANGO = (
    PrivateNames("django", "django.contrib.auth", words=_USER),
    PrivateNames(
        "django",
        "django.contrib.sessions.backends.base",
        "SessionBase._aget_session SessionBase._get_session SessionBase._session SessionBase._session_key",
        words="_session_cache _session_expiry",
    ),
)


class _Request(SessionRequest):
    has_fixed_end = False

    def deadline(self, now_ms: int, keep_ms: int) -> int:
        if self.has_fixed_end or keep_ms <= 0:
            return max(1, now_ms + keep_ms)
        return super().deadline(now_ms, keep_ms)

    async def may_copy_login(self, old: SessionRecord) -> bool:
        """After a new SECRET_KEY, each request changes the key. A new password ends the copies, too."""
        fresh = await self.rows.get(old.id, timeout=self.rows.timeout)
        if fresh is None or fresh.secret_hash == old.secret_hash:
            return False
        return fresh.owner == old.owner == self.owner  # a logout would have removed the record or its owner


class _Values(Contents):
    """The dict that Django keeps for a request."""

    def __init__(self, key: str | None, serializer: Any) -> None:
        """Read a session. If the key is unknown, begin a new one."""
        # Programs rely on what the serializer does to values, as on JSON making keys into text.
        super().__init__(lambda value: serializer().loads(serializer().dumps(value)))
        self.session_request = _Request(_rows(), key if isinstance(key, str) else "", 0, None)
        if self.session_request.handle:
            client()._run(self.session_request.load(self))
        else:
            self.session_request.begin(self)


def _rows() -> SessionRows:
    return SessionRows(client()._async, None)


class SessionStore(SessionBase):
    """Django's session, kept in a store."""

    _session_key: str | None
    _session_cache: dict[str, Any]

    def __init__(self, session_key: str | None = None) -> None:
        for names in _DJANGO:
            require(names)
        super().__init__(session_key)

    def load(self) -> dict[str, Any]:
        """Read the session. Forget a key that is unknown."""
        values = _Values(self.session_key, self.serializer)
        if values.session_request.record is None:
            self._session_key = None
        return values

    def exists(self, session_key: str | None) -> bool:
        """Return whether a key opens a session."""
        return _Values(session_key, self.serializer).session_request.record is not None

    def setdefault(self, key: str, value: Any) -> Any:
        """Return the value of a key, which gets `value` if it has none."""
        if key not in self._session:
            self.modified = True
        return self._session.setdefault(key, value)  # so that the dict knows it for a default

    @override
    async def asetdefault(self, key: str, value: Any) -> Any:
        """Load the session, and set a key unless it has a value. Return the value."""
        await self._aget_session()
        return self.setdefault(key, value)

    def create(self) -> None:
        """Save the values under a new key."""
        self._save(self._copy_values_to(None))
        self.modified = True

    def save(self, must_create: bool = False) -> None:
        """Write what has changed.

        Raises:
            CreateError: `must_create`, and the session exists.
            UpdateError: the session has ended meanwhile.
        """
        if must_create and self.exists(self.session_key):
            raise CreateError
        if must_create:
            self.create()
            return
        values = self._values()
        # A save without changes asks the store nothing. Django would send a dead key over a newer one.
        is_unchanged = values.session_request.is_unchanged(values)
        if (is_unchanged and not self.exists(self.session_key)) or not self._save(values):
            raise UpdateError

    def cycle_key(self) -> None:
        """Give the session a new key. Raises `SessionInterrupted` if its user has logged out meanwhile."""
        values = self._values()
        values.session_request.log_in(values.session_request.owner, values)
        if not self._save(values):
            raise SessionInterrupted("the session has ended while this request was under way")
        self.modified = True

    @override
    async def acycle_key(self) -> None:
        """Give the session a new key, and keep its data."""
        await sync_to_async(self.cycle_key)()

    def delete(self, session_key: str | None = None) -> None:
        """End the session with this key; None: this session."""
        values = _Values(session_key or self.session_key, self.serializer)
        client()._run(values.session_request.end(values))

    @classmethod
    def clear_expired(cls) -> None:
        """Delete all expired sessions, for `manage.py clearsessions`."""
        client()._run(_rows().clear_expired())

    def _values(self) -> _Values:
        """Return the session's dict. Django has put a plain one in its place if it is new or was cleared."""
        values = self._session
        if isinstance(values, _Values) and (self.session_key or values.session_request.record is None):
            return values
        return self._copy_values_to(self.session_key)

    def _copy_values_to(self, key: str | None) -> _Values:
        values = _Values(key, self.serializer)
        values.clear()
        values.update(self._get_session(no_load=True))
        self._session_cache = values
        return values

    def _save(self, values: _Values) -> bool:
        session_request = values.session_request
        user = values.get(_USER)
        session_request.owner = None if user is None else str(user)
        session_request.keep_ms = round(self.get_expiry_age() * 1_000)
        session_request.has_fixed_end = isinstance(values.get("_session_expiry"), str)
        is_saved = client()._run(session_request.save(values, even_empty=True))
        if is_saved:
            self._session_key = session_request.handle + session_request.secret
        return is_saved
