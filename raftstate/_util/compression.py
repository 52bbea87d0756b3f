"""Imports zstd from wherever this version of Python has it. Imports none of our modules."""

from __future__ import annotations

import sys

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

__all__ = ["zstd"]
