"""Reads and writes TOML files.

`tomllib` reads them. `tomlkit` writes them, and is imported only then, because most starts write nothing.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raftstate._util.textfile import read_text
from raftstate.errors import ConfigError


def dump_toml(values: Mapping[str, object]) -> str:
    """Return a TOML document. It leaves out what is None."""
    import tomlkit

    def prepared(name: str, value: object) -> Any:
        if isinstance(value, Mapping):
            return {key: prepared(key, each) for key, each in value.items() if each is not None}
        if isinstance(value, list | tuple):
            return [prepared(name, each) for each in value]
        if name == "cluster_id":
            return tomlkit.value(f"0x{value:016x}")  # the digits that messages and `raftstate status` show
        return value

    return tomlkit.dumps(prepared("", values))


def edit_toml(text: str, new_values: Mapping[str, object]) -> str:
    """Return a document with new values above its first table. None removes one. The rest stays as it is.

    Raises ValueError if the document is not TOML.
    """
    values = tomllib.loads(text)
    changes = {name: value for name, value in new_values.items() if values.get(name) != value}
    if not changes:
        return text
    import tomlkit

    document = tomlkit.parse(text)
    for name, value in changes.items():
        if value is None:
            del document[name]
        else:
            document[name] = value
    edited = document.as_string()
    if tomllib.loads(edited) != {name: each for name, each in (values | changes).items() if each is not None}:
        raise ValueError("the change would alter other settings, too")
    return edited


def read_toml(file: Path) -> dict[str, Any]:
    """Return the contents of a TOML file. Raises `ConfigError`."""
    text = ""
    try:
        text = read_text(file)
        return tomllib.loads(text)
    except OSError as error:
        raise ConfigError(
            f"can't read the configuration file {file}: {error.strerror}", detail={"file": str(file)}
        ) from error
    except ValueError as error:
        at = re.search(r"at line (\d+)", str(error))
        line = "" if at is None else text.split("\n")[int(at[1]) - 1]
        shown = f": {line!r:.200}" if line else ""
        raise ConfigError(f"{file} is not valid TOML: {error}{shown}", detail={"file": str(file)}) from error
    except RecursionError:
        raise ConfigError(
            f"{file} is nested too deeply; check that it is the right file",
            detail={"file": str(file)},
        ) from None
