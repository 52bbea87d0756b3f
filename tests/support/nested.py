"""Deeply nested values."""

from __future__ import annotations

LEVELS = {
    "dict": lambda inner: {"a": inner},
    "list": lambda inner: [inner],
    "numbered dict": lambda inner: {1: inner},  # JSON takes three levels for it
}


def nested(level, depth, value=b"the core"):
    for _ in range(depth):
        value = level(value)
    return value
