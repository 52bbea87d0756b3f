"""Reads and writes TOML files."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from raftstate._util.textfile import decoded, read_limited
from raftstate.errors import ConfigError

_CURLY_QUOTES = "\u201c\u201d\u201e"
"""Quotation marks as word processors write them."""
_QUOTED_MAX = 200
"""How many characters of a wrong line an error shows."""


def dump_toml(values: Mapping[str, object]) -> str:
    """Return a TOML document; `values` holds strings, numbers, booleans, mappings, lists of mappings."""
    return "\n".join(_toml_lines(values, ())) + "\n"


def read_toml(file: Path) -> dict[str, Any]:
    """Return the contents of a TOML file. Accepts the byte order marks that editors write.

    Raises `ConfigError`.
    """
    text = ""
    try:
        text = decoded(read_limited(file))
        return tomllib.loads(text)
    except OSError as error:
        raise ConfigError(
            f"can't read the configuration file {file}: {error.strerror}", detail={"file": str(file)}
        ) from error
    except ValueError as error:
        raise ConfigError(
            f"{file} is not valid TOML: {error}{_hint(text, str(error))}", detail={"file": str(file)}
        ) from error
    except RecursionError:
        raise ConfigError(
            f"{file} is nested too deeply; check that it is the right file",
            detail={"file": str(file)},
        ) from None


def _hint(text: str, error: str) -> str:
    """Return the line that an error of `tomllib` is about, and what was probably meant there."""
    if "\xa0" in text:
        return ". It has no-break spaces, as copied from a page: replace them"
    at = re.search(r"at line (\d+)", error)
    if at is None:
        return ""
    line = text.splitlines()[int(at[1]) - 1].strip()[:_QUOTED_MAX]
    value = re.sub(r"\s+#.*", "", line.partition("=")[2]).strip()
    if value.lower() in ("true", "false"):
        advice = f"; write {value.lower()} in small letters"
    elif value.lower() in ("yes", "no", "on", "off"):
        advice = "; write true or false"
    elif re.match(rf"[^\W\d]|[./~]|\d+\.\d+\.|[{_CURLY_QUOTES}]", value):
        advice = f'; text needs straight quotes: "{value.strip(_CURLY_QUOTES)}"'
    else:
        advice = ""
    return f": {line}{advice}"


def _toml_lines(values: Mapping[str, object], path: tuple[str, ...]) -> Iterator[str]:
    nested: list[tuple[str, Mapping[str, object] | list[Mapping[str, object]]]] = []
    for key, value in values.items():
        if isinstance(value, Mapping):
            nested.append((key, value))
        elif isinstance(value, list | tuple):
            nested.append((key, list(value)))
        elif key == "cluster_id":
            yield f"{key} = 0x{value:016x}"  # the digits that messages and `raftstate status` show
        elif value is not None:
            # JSON strings, numbers and booleans are valid TOML too, except for a bare DEL, which TOML
            # forbids.
            yield f"{key} = {json.dumps(value)}".replace("\x7f", "\\u007f")
    for key, value in nested:
        name = ".".join((*path, key))
        for table in value if isinstance(value, list) else [value]:
            yield ""
            yield f"[[{name}]]" if isinstance(value, list) else f"[{name}]"
            yield from _toml_lines(table, (*path, key))
