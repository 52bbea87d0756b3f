"""Describes what a step's function was called with."""

from __future__ import annotations

import reprlib
from collections.abc import Mapping, Sequence

from raftstate._util.address import hide_secrets
from raftstate.models.base.failures import escape_surrogates

_ARGUMENT_MAX, _TEXT_MAX, _SEARCHED_MAX = 300, 1_000, 5_000


class _Short(reprlib.Repr):
    def repr_instance(self, x: object, level: int) -> str:
        """Hide secrets before a text is cut, since a cut may remove their names."""
        text, half = hide_secrets(super().repr_instance(x, level)), _ARGUMENT_MAX // 2
        return text if len(text) <= _ARGUMENT_MAX else f"{text[: half - 2]}...{text[1 - half :]}"

    repr_str = repr_instance


_short = _Short()
_short.maxother = _SEARCHED_MAX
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
