"""Describes what a step's function was called with."""

from __future__ import annotations

import reprlib
from collections.abc import Mapping, Sequence

from raftstate._util.address import hide_secrets
from raftstate.models.base.failures import escape_surrogates

_ARGUMENT_MAX, _TEXT_MAX = 300, 1_000

_short = reprlib.Repr()
_short.maxstring = _short.maxother = _ARGUMENT_MAX
_short.maxdict = _short.maxlist = _short.maxtuple = _short.maxset = 10
_short.maxlevel = 3


def describe_arguments(args: Sequence[object], kwargs: Mapping[str, object]) -> str:
    """Return arguments as they would appear in a call, such as `'ann', limit=3`. Long ones are cut."""
    text = ", ".join([*map(_repr, args), *(f"{name}={_repr(each)}" for name, each in kwargs.items())])
    text = hide_secrets(escape_surrogates(text))
    return text if len(text) <= _TEXT_MAX else f"{text[: _TEXT_MAX - 3]}..."


def _repr(value: object) -> str:
    try:
        return _short.repr(value)
    except Exception:  # noqa: BLE001 - the step's own error is the one to report
        return f"<{type(value).__name__}>"
