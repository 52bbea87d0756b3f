"""Finds transcripts, recognizes their formats, runs them, and can rewrite their outputs."""

from __future__ import annotations

import difflib
import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from tests.proofs.transcripts import confchange, quorum
from tests.proofs.transcripts.datadriven import Directive, FormatError, comparable, parse, with_outputs

OURS = Path(__file__).resolve().parent / "ours"


class Environment(Protocol):
    """Runs the directives of one file."""

    def handle(self, directive: Directive) -> str:
        """Run a directive and return its output."""
        ...


@dataclass(frozen=True)
class Failure:
    """The first difference in a file. `line` is the line of the directive; 0: the file can't be run at
    all."""

    line: int
    got: str
    expected: str

    def __str__(self) -> str:
        return f"line {self.line}: got {self.got!r}, expected {self.expected!r}"

    def diff(self) -> str:
        """Return the outputs as a unified diff from the expected to the actual one."""
        lines = difflib.unified_diff(
            self.expected.split("\n"), self.got.split("\n"), "expected", "got", lineterm="", n=3
        )
        return "\n".join(lines)


def default_paths() -> list[Path]:
    """Return the paths in RAFTSTATE_TRANSCRIPTS, or else `shared/etcd-raft-testdata` beside the checkout."""
    named = os.environ.get("RAFTSTATE_TRANSCRIPTS")
    if named:
        return [Path(name) for name in named.split(os.pathsep)]
    return [Path(__file__).resolve().parents[4] / "shared" / "etcd-raft-testdata"]


def find_files(paths: Iterable[Path]) -> Iterator[Path]:
    """Yield the given files, and all `*.txt` files below the given folders, sorted by folder."""
    for path in paths:
        if path.is_dir():
            yield from sorted(path.rglob("*.txt"))
        else:
            yield path


def environment_for(directives: Iterable[Directive]) -> Environment:
    """Return a new environment for a file. The commands in the file decide which format it has.

    Raises:
        FormatError: there are no directives, or commands of more than one format.
    """
    commands = {directive.command for directive in directives}
    if not commands:
        raise FormatError("no directives")
    small: list[tuple[frozenset[str], type[Environment]]] = [
        (quorum.COMMANDS, quorum.Environment),
        (confchange.COMMANDS, confchange.Environment),
    ]
    for known, environment in small:
        if commands <= known:
            return environment()
        if commands & known:
            raise FormatError(f"two formats: {sorted(commands & known)} and {sorted(commands - known)}")
    # This import loads the whole core, which the other formats don't need.
    from tests.proofs.transcripts.interaction import Environment as InteractionEnvironment

    return InteractionEnvironment()


def judge(path: Path) -> Failure | None:
    """Run one file; return its first difference from the expected outputs, or None.

    An exception in the tested code counts as a difference.
    """
    try:
        directives = parse(path.read_text(encoding="utf-8"))
        environment = environment_for(directives)
    except (OSError, UnicodeDecodeError, FormatError) as error:
        return Failure(0, f"{type(error).__name__}: {error}", "a transcript")
    for directive in directives:
        expected = comparable(directive.expected)
        try:
            got = comparable(environment.handle(directive))
        except Exception as error:  # noqa: BLE001 - any exception makes the file fail
            return Failure(directive.line, f"{type(error).__name__}: {error}", expected)
        if got != expected:
            return Failure(directive.line, got, expected)
    return None


def rewrite(path: Path) -> Failure | None:
    """Replace the expected outputs in a file by the current ones.

    The file then shows what the core does, which may be wrong. So read the changes before you keep them.

    Returns:
        None, or the failure of a directive. After a failure the file is unchanged.
    """
    try:
        text = path.read_text(encoding="utf-8")
        directives = parse(text)
        environment = environment_for(directives)
    except (OSError, UnicodeDecodeError, FormatError) as error:
        return Failure(0, f"{type(error).__name__}: {error}", "a transcript")
    outputs = []
    for directive in directives:
        try:
            outputs.append((directive, environment.handle(directive)))
        except Exception as error:  # noqa: BLE001 - any exception means that there is no output to write
            return Failure(directive.line, f"{type(error).__name__}: {error}", "an output to write")
    path.write_text(with_outputs(text, outputs), encoding="utf-8")
    return None
