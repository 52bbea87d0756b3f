"""Generates the reference pages in docs/ from the code that they describe.

python -m tools.docs.generate            write the reference pages, the README's table, and parts of evidence/
python -m tools.docs.generate --check    write nothing; exit with 1 if a checked-in page is out of date
"""

from __future__ import annotations

import argparse
import ast
import inspect
import json
import sys
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin

import annotated_types
from pydantic import BaseModel
from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

from raftstate import errors
from raftstate.cli import EXIT_FAILED, EXIT_INTERRUPTED, EXIT_NO_LEADER, EXIT_UNKNOWN, EXIT_USAGE, exit_code
from raftstate.client.connection.errors import as_error
from raftstate.config.settings import ENV_PREFIX, NodeSettings
from raftstate.errors import RaftstateError
from raftstate.pb.v1 import common_pb2
from raftstate.server.machine.types import Code
from raftstate.server.metrics.metrics import METRICS
from raftstate.server.rpc.refusals import ROWS
from tools.docs.api_pages import api_pages
from tools.docs.cli_page import cli_page
from tools.docs.performance_page import measurements
from tools.docs.readme_figures import readme
from tools.docs.text_blocks import GENERATED, prose, table

DOCS = Path(__file__).resolve().parents[2] / "docs"
ROOT = Path(errors.__file__).resolve().parent.parent
LEDGER = ROOT / "chaos" / "ledger" / "live.jsonl"
RESULTS = ROOT / "bench" / "results.json"
RECORDED = "<!-- What `make docs` generates from chaos/ledger/live.jsonl begins here. Do not edit. -->"
MEASURED = "<!-- What `make docs` generates from bench/results.json begins here. Do not edit. -->"
END = "<!-- It ends here. -->"
NOT_IN_THE_FILE = {"config_file"}
"""Fields that a settings file can't have. `config_file` is the file's own path, from the option --config."""

SETTINGS = """
A node reads its settings from a TOML file: the one that `raftstate serve --config FILE` names, or
DIR/node.toml with `serve --data DIR`. Without that file, `serve --data DIR` takes the cluster that the
environment names; if it names none, it begins a cluster of one node and writes the file. The addresses given
as options are kept in DIR/node.toml for the next start. An environment variable overrides the file, and an
option of the command overrides both. In the environment, tables and lists are written as JSON. A node does
not start if a setting is missing or not allowed, or if the file has an unknown one. The message names the
file or variable, the value and what is allowed. A misspelled variable may cause only a warning, or none.
`raftstate dev` reads only the files.
"""
UNITS = """
Sizes are in bytes where the name ends in `_bytes`, times in seconds (`_s`) or milliseconds (`_ms`).
"""
METRICS_PORT = """
Every node serves these metrics for Prometheus at `/metrics` of its `listen_metrics`
([settings](settings.md)). [alerts.yml](../alerts.yml) has alert rules over them. `/livez` and `/readyz` on
the same port are for probes: restart a node that is not live, and send no requests to one that is not ready.
They answer 200 if all is well, and 503 with a line for each check if not; `?verbose` always shows the
lines.
"""
METRICS_NAMES = """
A metric that etcd has, too, has etcd's name with `raftstate_` in place of `etcd_`. The labels `To` and
`From` are ids of members. The usual `process_*` and `python_*` metrics of the Prometheus client are there
as well.
"""
ERRORS = """
Each of these errors is a `raftstate.RaftstateError`. `error.definite` is true only if the whole call has had
no effect. If it is false, some or all of its work may be done. So an error that the first table calls "not
applied" is not definite after an earlier write of the same call. `error.field` names the part of the
request that is at fault. `error.detail` holds what the answering node knew, such as `term` and `leader_id`.
"""
WORK = """
These errors are not definite, except for the timeout of a wait for a lock or for a watch's event. Nor is any
error that a step raises, or a job's `result()`.
"""
WORK_OUTCOMES: dict[type[RaftstateError], str] = {
    errors.StepTimeoutError: "the step may have done its work, or may still do it",
    errors.StepFailedError: "the step may have done some or all of its work",
    errors.JobFailedError: "the job or child may have done some or all of its work",
    errors.JobCancelledError: "the job's earlier steps are not undone",
    errors.NonRetryableError: "the work up to the error is not undone",
    errors.WaitTimeoutError: "only the wait has ended; an awaited job goes on",
    errors.LockLostError: "the work under the lock is not undone",
}
"""These errors answer no single request, so the page says what may have happened."""
EXIT_CODES = {
    0: "done",
    EXIT_FAILED: "refused or failed. A write that was refused is certainly not applied. But a command also"
    " fails if it can't print its result, or after it has done a part of its work",
    EXIT_USAGE: "wrong usage, argument or setting",
    EXIT_UNKNOWN: "a write was sent, and its outcome is unknown",
    EXIT_NO_LEADER: "no leader, or no node, answered in time",
    EXIT_INTERRUPTED: "interrupted by Ctrl-C",
}
WIRE = """
A refusal has a gRPC status, a text that contains `outcome=not_applied` or `outcome=unknown`, and a binary
trailer `raftstate-error-bin`. The trailer is a serialized `raftstate.v1.Error` with the code. Answers of
the pipeline hold that message themselves. If a write fails without this message, its outcome is unknown.
"""


def main() -> None:
    """Write the pages, or check them with `--check`."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--check", action="store_true")
    check = parser.parse_args().check
    stale = []
    for name, text in pages().items():
        path = DOCS / name
        if not check:
            path.write_text(text, "utf-8")
        elif not path.exists() or path.read_text("utf-8") != text:
            stale.append(name)
    if stale:
        sys.exit(f"docs are stale ({', '.join(stale)}); run `make docs`")


def pages() -> dict[str, str]:
    """Return the text of each page, by its path in docs/."""
    chaos, performance = "evidence/chaos.md", "evidence/performance.md"
    results = json.loads(RESULTS.read_text("utf-8"))
    return {
        **api_pages(),
        "reference/cli.md": cli_page(),
        "reference/settings.md": settings_page(),
        "reference/metrics.md": metrics_page(),
        "reference/errors.md": errors_page(),
        chaos: chaos_page((DOCS / chaos).read_text("utf-8"), LEDGER),
        performance: _with_part((DOCS / performance).read_text("utf-8"), MEASURED, measurements(results)),
        "../README.md": readme((DOCS.parent / "README.md").read_text("utf-8"), results),
    }


def _with_part(page: str, begin: str, part: str) -> str:
    """Return a page with the text between the comments `begin` and `END` replaced."""
    before, _, rest = page.partition(begin)
    _, _, after = rest.partition(END)
    return f"{before}{begin}\n\n{part}\n\n{END}{after}"


# -- settings


def settings_page() -> str:
    """Return the page of all settings."""
    parts = [
        "# Settings of a node",
        GENERATED,
        prose(SETTINGS),
        prose(UNITS),
    ]
    parts += _section(NodeSettings, ())
    return "\n\n".join(parts) + "\n"


def _section(model: type[BaseModel], path: tuple[str, ...]) -> Iterator[str]:
    """Yield a heading and a table for a model's fields, and then the same for its nested models."""
    nested: list[tuple[type[BaseModel], tuple[str, ...]]] = []
    rows = []
    meanings = _meanings(model)
    for name, field in model.model_fields.items():
        if name in NOT_IN_THE_FILE:
            continue
        inner = _model_in(field.annotation)
        if inner is not None:
            nested.append((inner, (*path, name)))
        rows.append((*_setting_row(name, field, path), meanings[name]))
    if path:
        yield f"## `{_table_name(path)}`"
        yield " ".join((inspect.getdoc(model) or "").split())
    yield table(("key", "environment", "default", "allowed", "meaning"), rows)
    for inner, inner_path in nested:
        yield from _section(inner, inner_path)


def _table_name(path: tuple[str, ...]) -> str:
    """Return the TOML header of a section."""
    name = ".".join(path)
    return f"[[{name}]]" if path[-1].endswith("s") else f"[{name}]"


def _setting_row(name: str, field: FieldInfo, path: tuple[str, ...]) -> tuple[str, ...]:
    in_a_list = bool(path) and path[-1].endswith("s")
    variable = "" if in_a_list else f"`{ENV_PREFIX}{'__'.join((*path, name)).upper()}`"
    return (f"`{name}`", variable, _default(field), _allowed(field))


def _meanings(model: type[BaseModel]) -> dict[str, str]:
    """Return the docstring below each field of a model."""
    found = {}
    [definition] = ast.parse(inspect.getsource(model)).body
    assert isinstance(definition, ast.ClassDef)
    for pair in pairwise(definition.body):
        match pair:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                found[name] = " ".join(text.split())
    return found


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return "must be given"
    value = field.get_default(call_default_factory=True, validated_data={})
    if value is None:
        return "see the meaning"
    if value is PydanticUndefined:
        return ""
    shown = json.dumps(dict(value)) if isinstance(value, dict) else json.dumps(value, default=str)
    return f"`{shown}`{_in_units(field, value)}"


def _in_units(field: FieldInfo, value: object) -> str:
    """Return a size in GiB or MiB as an addition to the number, if it is a whole number of these."""
    if isinstance(value, int) and not isinstance(value, bool) and value >= 1 << 20 and value % (1 << 20) == 0:
        return f" ({value >> 30} GiB)" if value % (1 << 30) == 0 else f" ({value >> 20} MiB)"
    return ""


def _allowed(field: FieldInfo) -> str:
    """Return what a field's type and limits allow."""
    least: list[str] = []
    for limit in _limits(field):
        match limit:
            case annotated_types.Ge(ge):
                least.append(f"at least {ge}{_in_units(field, ge)}")
            case annotated_types.Gt(gt):
                least.append(f"above {gt}")
            case annotated_types.Le(le):
                least.append(f"at most {le}{_in_units(field, le)}")
            case annotated_types.Lt(lt):
                least.append(f"below {'2^63' if lt == 1 << 63 else lt}")
            case _ if getattr(limit, "pattern", None):
                least.append(f"`{str(limit.pattern).replace('|', chr(92) + '|')}`")
    return ", ".join([_type_name(field.annotation), *least])


def _limits(field: FieldInfo) -> list[Any]:
    return [each for limit in field.metadata for each in getattr(limit, "metadata", None) or [limit]]


def _type_name(annotation: Any) -> str:
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin in (Union, UnionType):
        return " or ".join(_type_name(each) for each in arguments if each is not NoneType)
    if hasattr(annotation, "__metadata__"):
        return _type_name(arguments[0])
    if origin is tuple:
        return "list of tables"
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return "table"
    if origin is not None:
        return "table"
    return {"int": "number", "str": "text", "bool": "true or false", "Path": "path", "float": "number"}[
        annotation.__name__
    ]


def _model_in(annotation: Any) -> type[BaseModel] | None:
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation
    return next((found for each in get_args(annotation) if (found := _model_in(each)) is not None), None)


# -- metrics


def metrics_page() -> str:
    """Return the page of all metrics."""
    rows = [
        (
            f"`{metric.name}`",
            metric.kind.value,
            ", ".join(f"`{label}`" for label in metric.labels),
            metric.help,
        )
        for metric in METRICS
    ]
    return (
        "\n\n".join(
            [
                "# Metrics of a node",
                GENERATED,
                prose(METRICS_PORT),
                prose(METRICS_NAMES),
                table(("name", "kind", "labels", "meaning"), rows),
            ]
        )
        + "\n"
    )


# -- errors


def errors_page() -> str:
    """Return the page of all errors."""
    classes = [
        kind
        for kind in vars(errors).values()
        if inspect.isclass(kind) and issubclass(kind, RaftstateError) and kind is not RaftstateError
    ]
    rows_of = {row.error: row for row in ROWS if row.error is not None}
    rows = []
    for kind in classes:
        if kind in WORK_OUTCOMES:
            continue
        row = rows_of.get(kind)
        rows.append(
            (
                f"`{kind.__name__}`",
                kind.outcome.replace("_", " "),
                f"{row.status.name}" if row is not None else "",
                str(exit_code(kind("m"))),
                inspect.getdoc(kind) or "",
            )
        )
    work_rows = [
        (f"`{kind.__name__}`", outcome, str(exit_code(kind("m"))), inspect.getdoc(kind) or "")
        for kind, outcome in WORK_OUTCOMES.items()
    ]
    codes = []
    for code in Code:
        row = next(each for each in ROWS if each.code == code)
        answer = common_pb2.Error(
            code=common_pb2.ErrorCode.Name(code),
            outcome=common_pb2.OUTCOME_UNKNOWN
            if code is Code.UNKNOWN_OUTCOME
            else common_pb2.OUTCOME_NOT_APPLIED,
        )
        name = common_pb2.ErrorCode.Name(code)
        codes.append((f"`{name}`", row.status.name, f"`{type(as_error(answer)).__name__}`"))
    return (
        "\n\n".join(
            [
                "# Errors",
                GENERATED,
                prose(ERRORS),
                "## In Python",
                table(("error", "outcome", "gRPC status", "exit code", "meaning"), rows),
                "## Jobs, steps, waits and locks",
                prose(WORK),
                table(("error", "outcome", "exit code", "meaning"), work_rows),
                "## On the command line",
                table(("exit code", "meaning"), [(str(code), text) for code, text in EXIT_CODES.items()]),
                "## On the wire",
                prose(WIRE),
                table(("code", "gRPC status", "the Python client raises"), codes),
            ]
        )
        + "\n"
    )


# -- the newest recorded run under faults


def chaos_page(page: str, ledger: Path) -> str:
    """Return the page with its part about the recorded run replaced."""
    run = ledger.read_text("utf-8") if ledger.exists() else ""
    shown = _recorded_run(json.loads(run)) if run else "No run is recorded yet."
    return _with_part(page, RECORDED, shown)


def _recorded_run(run: dict[str, Any]) -> str:
    """Return a table of the run's figures. An aborted run has none."""
    verdict = {True: "valid", False: "**not valid**", None: "**unknown**"}[run["valid"]]
    rows = [
        ("verdict", ": ".join([verdict, *filter(None, ["; ".join(run["reasons"])])])),
        ("date", run["date"]),
        ("commit", f"`{run['commit']}`"),
        ("machine", run["machine"]),
        ("scenario", f"`{run['scenario']}`, seed {run['seed']}"),
    ]
    return table(("", "newest recorded run"), rows + (_figures(run) if "operations" in run else []))


def _figures(run: dict[str, Any]) -> list[tuple[str, str]]:
    minutes, seconds = divmod(run["seconds"], 60)
    faults = {kind: done.get("installed", 0) for kind, done in run["faults"].items()}
    kinds = ", ".join(f"{number} {kind}" for kind, number in sorted(faults.items()) if number)
    return [
        ("length", f"{minutes} min {seconds} s"),
        ("faults", f"{sum(faults.values()):,}: {kinds}"),
        ("operations", f"{run['operations']:,}"),
        ("acknowledged writes", f"{run['acknowledged']:,}"),
        ("of these lost", f"{run['lost']:,}"),
        ("values stored twice", f"{run['duplicated']:,}"),
        ("keys with an illegal history", f"{run['violations']:,}"),
        ("keys that could not be judged in time", f"{run['unknown']:,}"),
        ("all nodes ended with equal digests", "yes" if run["equal"] else "**no**"),
        *_reader_rows(run.get("readers", [])),
    ]


def _reader_rows(readers: list[dict[str, Any]]) -> list[tuple[str, str]]:
    if not readers:  # some records have none
        return []
    rows = {
        "bounded reads and reads of mirrors": ("bounded", "mirrored"),
        "of these older than they said": ("bounded_stale", "mirrored_stale"),
        "events of watches": ("events",),
        "events missed, repeated or out of place": ("missed", "repeated", "misplaced"),
    }
    return [
        (text, f"{sum(node[name] for node in readers for name in names):,}") for text, names in rows.items()
    ]


if __name__ == "__main__":
    main()
