"""Finds passwords in connection strings, so that no message repeats them."""

from __future__ import annotations

import re

_NAME = r"(?:token|pass(?:word|wd)?|pwd|secret)"
NAMED_SECRET = re.compile(rf"{_NAME}(?:\s*=|%3D|['\"]\s*:)", re.IGNORECASE)
"""The start of a password in a query, in libpq's or ODBC's keywords, or in JSON."""
_IN_A_URL = re.compile(r"(://?[^\s:/@]*:)\S+@")
_AFTER_A_NAME = re.compile(r"((?:password|pwd)\s*=\s*)(?:'[^']*'|[^\s&;]+)", re.IGNORECASE)


def without_passwords(text: str) -> str:
    """Return a message with *** for each password in it."""
    return _AFTER_A_NAME.sub(r"\1***", _IN_A_URL.sub(r"\1***@", text))
