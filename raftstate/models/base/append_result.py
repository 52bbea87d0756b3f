"""The result of appending a message or an event."""

from __future__ import annotations

from typing import Self

import msgspec


class AppendResult(msgspec.Struct, frozen=True, dict=True):
    """The base class of messages, events and transitions, which are returned by an `append`."""

    @property
    def new(self) -> bool:
        """Whether the `append` that returned this has stored it. False: there was one with this id already.

        It says something about the call, so it does not count when two of these are compared.
        """
        return bool(self.__dict__.get("new", False))

    def noted(self, is_new: bool) -> Self:
        """Set `new`, and return this object."""
        self.__dict__["new"] = is_new
        return self
