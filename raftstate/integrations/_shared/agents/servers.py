"""Remembers, for this process, how each model's server treats streams.

`run_agent` asks for a stream where the framework alone would not. That must not change the answer:

- A gateway that loses the model may end a stream in good order. Only the missing end mark shows that.
- Some servers never send an end mark, and some refuse streams.

In each case the request is sent again without a stream. If the server has never sent a whole stream, the
next requests go without one, too. So its answers are not paid for twice.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache

from raftstate.integrations._shared.agents.model_errors import is_refusal

_PLAIN_REQUESTS = 100
"""How many requests go without a stream before the next try. The first stream may have been cut by chance."""


class NoEndMarkError(Exception):
    """A model's stream has ended without the provider's end mark, so its answer may be cut off."""


@dataclass
class Server:
    """What a model's server has shown so far. `refuses_usage`: it refuses to add the usage to a stream."""

    name: str
    refuses_usage: bool = False
    _has_just_refused_usage: bool = False
    _has_sent_end_mark: bool = False
    _plain_requests_left: int = 0

    def takes_stream(self) -> bool:
        """Return whether to stream the next request, and count that request."""
        if self._plain_requests_left == 0:
            return True
        self._plain_requests_left -= 1
        return False

    def note_usage_accepted(self) -> None:
        """Note that the server has taken a request for a stream's usage."""
        self._has_just_refused_usage = False

    def note_usage_refused(self, *, names_option: bool) -> None:
        """Note that a request has succeeded only without the option for the usage.

        A refusal that doesn't name the option may have had another cause, so only a second one counts.
        """
        self.refuses_usage = names_option or self._has_just_refused_usage
        self._has_just_refused_usage = True

    def note_whole_stream(self) -> None:
        """Note that a stream has had its end mark."""
        self._has_sent_end_mark = True
        self._plain_requests_left = 0

    def note_failed_stream(self) -> None:
        """Note an error for which `needs_plain_request` holds."""
        if not self._has_sent_end_mark:
            self._plain_requests_left = _PLAIN_REQUESTS


@lru_cache(maxsize=1_024)
def server_of(model: str, url: str) -> Server:
    """Return the record of a model at an address. Messages leave out the address, which may have a key."""
    return Server(model)


def needs_plain_request(error: Exception) -> bool:
    """Return whether a request has failed only because it was streamed."""
    is_about_stream = re.search(r"\bstream", str(error), re.IGNORECASE) is not None
    return isinstance(error, NoEndMarkError | NotImplementedError) or (is_refusal(error) and is_about_stream)
