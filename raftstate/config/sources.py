"""Reads a node's settings from where people write them.

These are, highest precedence first: command arguments, environment variables, the TOML file, defaults. The
environment variable of a field is RAFTSTATE_<FIELD>; a nested field takes two underscores
(RAFTSTATE_CLUSTER__HEARTBEAT_MS=20). Every mistake raises a `ConfigError` that names the source, the key, the
value and what is allowed.
"""

from __future__ import annotations

import difflib
import json
import os
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, get_origin

from pydantic import BaseModel, ValidationError
from pydantic.fields import FieldInfo

from raftstate.config.settings import ENV_PREFIX, ClusterConfig, MemberConfig, NodeSettings
from raftstate.config.tomlfile import read_toml
from raftstate.errors import ConfigError

_TABLES: dict[tuple[str, ...], tuple[type[BaseModel], str]] = {
    (): (NodeSettings, "above the first [table]"),
    ("cluster",): (ClusterConfig, "directly below [cluster]"),
    ("cluster", "members"): (MemberConfig, "below [[cluster.members]]"),
}
"""The tables of a settings file, each with its place in the file, for messages."""
_SIMILARITY_MIN = 0.7
"""How similar a name must be to a known one to count as a typo; 1: equal."""


def load_settings(
    config_file: Path | None,
    arguments: Mapping[str, object] | None = None,
    *,
    unwritten: Mapping[str, Any] | None = None,
    use_environment: bool = True,
    skipped: Collection[str] = (),
) -> NodeSettings:
    """Read and check the settings of a node.

    Args:
        config_file: a TOML file; None: use only arguments and the environment.
        arguments: fields given on the command line. None values are ignored.
        unwritten: the contents of a file that is not written yet. Only without `config_file`.
        use_environment: False for the settings of a node that runs without this process's variables.
        skipped: the settings whose variables don't count.

    Raises:
        ConfigError: the file can't be read, or a setting is unknown, missing or invalid. `field` is the
            dotted key. `detail` holds file, key, got and allowed of the first mistake; the message lists all.
    """
    given = {key: value for key, value in (arguments or {}).items() if value is not None}
    written = unwritten or {}
    if config_file is not None:
        given["config_file"] = config_file
        written = read_toml(config_file)
    try:
        if use_environment:
            written = _merged(written, environment(skipped))
        return NodeSettings.model_validate(_merged(written, given))
    except ValidationError as error:
        raise _config_error(error, config_file, given) from None


def _merged(settings: Mapping[str, Any], overriding: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of two sources. Tables are merged key by key."""
    merged = {**settings, **overriding}
    for key in settings.keys() & overriding.keys():
        if isinstance(settings[key], Mapping) and isinstance(overriding[key], Mapping):
            merged[key] = _merged(settings[key], overriding[key])
    return merged


def environment(skipped: Collection[str] = ()) -> dict[str, Any]:
    """Return the settings given as environment variables, unchecked, except for `skipped`.

    Raises ConfigError if a variable for several settings is not JSON.
    """
    found: dict[str, Any] = {}
    for variable, text in sorted(os.environ.items()):  # a table comes before its keys, which override it
        if not text or not variable.upper().startswith(ENV_PREFIX):
            continue
        name, _, key = variable[len(ENV_PREFIX) :].lower().partition("__")
        field = NodeSettings.model_fields.get(name)
        if field is None or name in skipped or (key and not _is_collection(field)):
            continue
        if key:
            field = ClusterConfig.model_fields.get(key) if name == "cluster" else None
        value = _from_json(variable, text) if field and _is_collection(field) else text
        if field and field.annotation in (Path, Path | None):
            text = os.path.expanduser(text)  # no shell does that for a service or a .env file
            value = text
        if field and field.annotation == (Path | None):
            # As for commands that read the same variable. `data_dir`, which is never None, is relative to the
            # TOML file even here: a node must find its data, whichever folder it is started in.
            value = str(Path(text).absolute())
        if not key:
            found[name] = value
        elif isinstance(table := found.setdefault(name, {}), dict):
            table[key] = value
    return found


def _is_collection(field: FieldInfo) -> bool:
    """Return whether a setting is a table or a list, which the environment holds as JSON."""
    return field.annotation is ClusterConfig or get_origin(field.annotation) in (Mapping, tuple)


def _from_json(variable: str, text: str) -> Any:
    try:
        return json.loads(text)
    except RecursionError:
        raise ConfigError(
            f"environment variable {variable} is nested too deeply; correct it, or unset it",
            field="environment",
        ) from None
    except ValueError as error:
        raise ConfigError(
            f"environment variable {variable} is not valid JSON: {error}; give a JSON object or list in a"
            " variable that stands for several settings, for example"
            ' RAFTSTATE_PEER_ADDRESSES=\'{"n1": "127.0.0.1:7101"}\', or unset it',
            field="environment",
        ) from None


def mistyped_variables() -> dict[str, str]:
    """Return likely misspelled environment variables: name -> the name that was probably meant.

    Other variables that begin with RAFTSTATE_ are ignored: Kubernetes sets some for a service of that name.
    """
    known = {*(name.upper() for name in NodeSettings.model_fields), "URL", "LOCK_KEY", "LOCK_TOKEN"}
    known |= {"TOKEN", "TOKEN_FILE", "KEYS", "KEYS_FILE", "MAX_CLOCK_OFFSET"}
    known |= {"ETCD_USER", "ETCD_PASSWORD", "ETCD_PASSWORD_FILE"}
    nested = {f"CLUSTER__{name.upper()}" for name in ClusterConfig.model_fields}
    found = {}
    for variable in os.environ:
        name = variable.upper().removeprefix(ENV_PREFIX)
        if name == variable.upper() or name.partition("__")[0] in known:
            continue
        similar = difflib.get_close_matches(name, known | nested, n=1, cutoff=_SIMILARITY_MIN)
        if similar:
            found[variable] = ENV_PREFIX + similar[0]
    return found


def _config_error(error: ValidationError, file: Path | None, arguments: Mapping[str, object]) -> ConfigError:
    faults: list[str] = []
    detail: dict[str, object] = {}
    for item in error.errors():
        if item["type"] == "default_factory_not_called":
            continue  # this setting's default depends on others, of which one is wrong
        location = [str(part) for part in item["loc"]]
        allowed = item["msg"].removeprefix("Value error, ").removeprefix("Input should be ")
        got = _format_value(item["input"])
        if item["type"] == "several_fields":
            location.append(item["ctx"]["key"])
            got = str(item["ctx"]["got"])
        elif item["type"] == "missing":
            got = "nothing"
            allowed = "it must be given"
        elif item["type"] in ("bool_parsing", "bool_type"):
            allowed = "true or false"
        elif item["type"] == "tuple_type":
            allowed = f"several tables, each below [[{'.'.join(location)}]] in double brackets"
        source = _source(location, file, arguments)
        if item["type"] == "extra_forbidden":
            is_variable = source.endswith(_variable(location))
            allowed = f"there is no such setting{_suggestion(location, is_variable=is_variable)}"
        key = ".".join(location)
        faults.append(f"{source}: {key}: got {got}; allowed: {allowed}")
        detail = detail or {"file": str(file) if file else None, "key": key, "got": got, "allowed": allowed}
    return ConfigError("\n".join(faults), field=str(detail["key"]), detail=detail)


def _suggestion(location: Sequence[str], *, is_variable: bool) -> str:
    """Return a "did you mean" for an unknown setting; empty: no known setting is similar.

    In TOML, a setting belongs to the last [table] above it. So one that is added at the end of the file is
    often unknown there.
    """
    *tables, name = (part for part in location if not part.isdecimal())
    given_table = tuple(tables)
    similarity, _, table, meant = max(
        (difflib.SequenceMatcher(None, name.lower(), known).ratio(), table == given_table, table, known)
        for table, (model, _) in _TABLES.items()
        for known in model.model_fields.keys() - {"config_file"}
    )
    if similarity < _SIMILARITY_MIN:
        return ""
    if is_variable:
        return f"; did you mean {_variable([*table, meant])}?"
    where = _TABLES[table][1]
    if meant == name:
        return f" here: {name} belongs {where}"
    return f"; did you mean {meant}{'' if table == given_table else f', {where}'}?"


def _variable(location: Sequence[str]) -> str:
    """Return the environment variable of a setting."""
    return ENV_PREFIX + "__".join(location).upper()


def _source(location: list[str], file: Path | None, arguments: Mapping[str, object]) -> str:
    if location[0] in arguments:
        return "argument"
    name = _variable(location)
    if name in os.environ:
        return f"environment variable {name}"
    return str(file) if file else "settings"


def _format_value(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()  # as TOML writes it
    text = (
        repr(value)
        if isinstance(value, str | int | float | bool | None | list | tuple)
        else type(value).__name__
    )
    return text if len(text) <= 80 else text[:77] + "..."
