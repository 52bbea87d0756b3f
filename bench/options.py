"""Types for argparse that reject meaningless values."""

from __future__ import annotations

import os
import re
from argparse import ArgumentTypeError
from pathlib import Path

from bench.load import Keys, UsageError


def keys(text: str) -> Keys:
    """Return which keys are written."""
    try:
        return Keys(text)
    except UsageError as error:
        raise ArgumentTypeError(str(error)) from None


def numbers(text: str) -> list[int]:
    """Return whole numbers from 1 up, separated by commas."""
    return [positive_int(item) for item in text.split(",")]


def positive_int(text: str) -> int:
    """Return a whole number from 1 up."""
    return _at_least(1, text)


def count(text: str) -> int:
    """Return a whole number from 0 up."""
    return _at_least(0, text)


def positive(text: str) -> float:
    """Return a number above 0."""
    try:
        number = float(text)
    except ValueError:
        number = 0.0
    if not 0 < number < float("inf"):
        raise ArgumentTypeError(f"got {text!r}; it must be a number above 0")
    return number


def size_bytes(text: str) -> int:
    """Return the bytes of a size such as 256, 64KiB or 1GiB."""
    found = re.fullmatch(r"([1-9]\d*)(?:([KMG])(?:iB)?)?", text)
    if found is None:
        raise ArgumentTypeError(f"got {text!r}; it must be a size such as 256, 64KiB, 512MiB or 1GiB")
    return int(found[1]) << {None: 0, "K": 10, "M": 20, "G": 30}[found[2]]


def output(text: str) -> str:
    """Return "-", or a file that can be written. A measurement is too long to learn that only at its end."""
    if text == "-":
        return text
    path = Path(text)
    if os.path.exists(path):
        is_writable = not path.is_dir() and os.access(path, os.W_OK)
    else:
        is_writable = os.path.isdir(path.parent) and os.access(path.parent, os.W_OK | os.X_OK)
    if not is_writable:
        raise ArgumentTypeError(f"got {text!r}; it must be - or a writable file in a folder that exists")
    return text


def _at_least(least: int, text: str) -> int:
    try:
        number = int(text)
    except ValueError:
        number = least - 1
    if number < least:
        raise ArgumentTypeError(f"got {text!r}; it must be a whole number from {least} up")
    return number
