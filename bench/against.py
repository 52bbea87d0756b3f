"""`--against COMMIT`: measures with the raftstate of another commit, and compares the runs in pairs.

Each run gets a new process, so the client is that commit's, too. The measuring code is always today's.

    python -m bench.against MODULE FUNCTION

is that process. It reads the function's arguments as JSON from stdin, and prints its result as JSON.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import uvloop
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

import raftstate
from bench.folder import unpack_release
from bench.output import ROOT
from bench.systems import OURS
from chaos.errors import UnavailableError
from raftstate.supervisor import SERVE_COMMAND

PROBE = Path("raftstate", "admin", "lag_probe.py")
_STOP_TIMEOUT_S = 30.0


class Code(NamedTuple):
    """The folder with a raftstate, and the command for its nodes."""

    folder: Path = ROOT
    node_command: Sequence[str] = SERVE_COMMAND


def add_option(parser: argparse.ArgumentParser) -> None:
    """Add `--against`."""
    parser.add_argument("--against", metavar="COMMIT", help="also measure this commit, with its own code")


@contextmanager
def versions(commit: str | None, peers: Collection[str]) -> Iterator[dict[str, Code]]:
    """Yield today's code and that of `commit`, if any, by their names in the figures.

    Raises `UnavailableError` if this clone lacks the commit, or if a system has its name.
    """
    if not commit:
        yield {OURS: Code()}
        return
    if commit in (OURS, *peers):
        raise UnavailableError(f"{commit} is also the name of a system; give --against the commit's hash")
    with tempfile.TemporaryDirectory(prefix="raftstate-bench-") as scratch:
        folder = Path(scratch, "code").resolve()
        command = unpack_release(folder, commit)
        (folder / PROBE).parent.mkdir(exist_ok=True)
        shutil.copyfile(ROOT / PROBE, folder / PROBE)
        yield {OURS: Code(), commit: Code(folder, command)}


def run_with(
    code: Code,
    name: str,
    function: Callable[..., Awaitable[object]],
    *arguments: object,
    limit_s: float | None = None,
) -> Any:
    """Call a function in a new process that imports raftstate from `code`, as its own children do.

    The arguments and the result pass as JSON. `name`: of the system, for errors. Raises `UnavailableError` if
    the process fails, or takes longer than `limit_s`.
    """
    with process_with(code, "bench.against", function.__module__, function.__name__) as process:
        try:
            printed, _ = process.communicate(json.dumps(arguments), limit_s)
        except subprocess.TimeoutExpired:
            raise UnavailableError(f"a run of {name} has not ended within {limit_s:g} s") from None
    if process.returncode:
        raise UnavailableError(
            f"a run of {name} ended with exit code {process.returncode}; its error is above"
        )
    return result_in(printed)


@contextmanager
def process_with(code: Code, module: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Run a module with the raftstate of `code`, with pipes for its stdin and stdout. Stop it at the end."""
    with subprocess.Popen(
        [sys.executable, "-m", module, *arguments],
        stdin=subprocess.PIPE,  # for its input, because a URL may have a password
        stdout=subprocess.PIPE,
        cwd=code.folder,  # -m puts the current folder first on the path
        env=os.environ | {"PYTHONPATH": f"{code.folder}{os.pathsep}{ROOT}"},
        text=True,
        start_new_session=True,  # after Ctrl-C, it gets one signal, and can stop its servers undisturbed
    ) as process:
        try:
            yield process
        finally:
            process.terminate()
            try:
                process.wait(_STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()


def result_in(printed: str) -> Any:
    """Return the result in the answer of such a process. Raises `UnavailableError` if it has none."""
    answer = json.loads(printed)
    if "unavailable" in answer:
        raise UnavailableError(answer["unavailable"])
    return answer["result"]


def pairs(ours: Sequence[Mapping[str, float]], theirs: Sequence[Mapping[str, float]]) -> dict[str, Any]:
    """Return for each figure its values in each pair of runs, their ratios, and the median of the ratios.

    A ratio is ours over theirs; None: theirs is 0.
    """
    compared = {}
    for figure in ours[0]:
        values = [(mine[figure], other[figure]) for mine, other in zip(ours, theirs, strict=True)]
        ratios = [round(mine / other, 3) if other else None for mine, other in values]
        known = [ratio for ratio in ratios if ratio is not None]
        compared[figure] = {
            "values": [[round(value, 4) for value in pair] for pair in values],
            "ratios": ratios,
            "median": round(statistics.median(known), 3) if known else None,
        }
    return compared


def print_pairs(console: Console, title: str, compared: dict[str, Any], headings: Mapping[str, str]) -> None:
    """Print the figures of `pairs` that have a heading."""
    table = Table("pair", title=title, box=SIMPLE_HEAD, pad_edge=False, collapse_padding=True)
    columns = []
    for figure, heading in headings.items():
        table.add_column(heading, justify="right")
        its = compared[figure]
        cells = [
            f"{short(mine)}/{short(other)} {_ratio(ratio)}"
            for (mine, other), ratio in zip(its["values"], its["ratios"], strict=True)
        ]
        columns.append([*cells, _ratio(its["median"])])
    for number, row in enumerate(zip(*columns, strict=True), 1):
        table.add_row(str(number) if number < len(columns[0]) else "median", *row)
    console.print(table)


def short(figure: float) -> str:
    """Return a figure with three digits, or as a whole number."""
    return f"{figure:,.0f}" if figure >= 100 else f"{figure:.3g}"


def _ratio(ratio: float | None) -> str:
    return "-" if ratio is None else f"{ratio:.2f}"


def require_own_code() -> None:
    """In a process of `process_with`: raise if it has imported another raftstate than that of its code."""
    if Path(raftstate.__file__).resolve().parents[1] != Path.cwd():
        raise RuntimeError(f"this process imported {raftstate.__file__}, not the code in {Path.cwd()}")


def _serve(module: str, function: str) -> None:
    require_own_code()
    # A system may print, and so may its children. Only the answer goes to the parent.
    to_parent = os.dup(1)
    os.dup2(2, 1)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        answer = {"result": uvloop.run(getattr(import_module(module), function)(*json.load(sys.stdin)))}
    except UnavailableError as error:
        answer = {"unavailable": str(error)}
    except KeyboardInterrupt:
        sys.exit(130)
    with open(to_parent, "w") as pipe:
        json.dump(answer, pipe)


if __name__ == "__main__":
    _serve(*sys.argv[1:])
