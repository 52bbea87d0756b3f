"""The result of appending a message or an event."""

from __future__ import annotations

from typing import Self

import msgspec


class AppendResult(msgspec.Struct, frozen=True, dict=True):
    """The base class of messages, events and transitions, which are returned by an `append`."""

    @property
    def new(self) -> bool:
        """Whether the call that returned this has stored it. False: there was one with this id already.

        `==` ignores this attribute.
        """
        return bool(self.__dict__.get("new", False))

    def _noted(self, is_new: bool) -> Self:
        """Set `new`, and return this object."""
        self.__dict__["new"] = is_new
        return self
