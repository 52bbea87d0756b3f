"""Finds the manual's programs, and turns their comments into assertions."""

from __future__ import annotations

import ast
import re
from pathlib import Path

from tests.system.docs.pages import SHOWN, Block, blocks

TIMEOUT_S = 60.0


def file_of(block: Block) -> str | None:
    """Return the file name in the first line of a block, if there is one."""
    match = re.match(r"# (\w+\.py)\n", block.text)
    return match and match[1]


def needs_a_framework(program: Block) -> bool:
    return "raftstate.integrations" in program.text or "from fastapi" in program.text


def id_of(program: Block) -> str:
    """Return the id of a program's test. `python -m tests.integrations` selects by the word at its end."""
    return f"{program.id}-integrations" if needs_a_framework(program) else program.id


def programs_in(root: Path) -> list[Block]:
    """Return the Python blocks that run on their own."""
    return [block for block in blocks("python", root) if not file_of(block)]


PROGRAMS = programs_in(SHOWN)


def checked(code: str) -> tuple[str, list[str], int]:
    """Return the code with its comments turned into assertions, the lines that it must print, and the number
    of comments that were understood."""
    printed: list[str] = []
    values = 0
    lines = code.splitlines()
    for number, line in enumerate(lines):
        match = re.fullmatch(r"(\s*)(\S.*?)  # (.+)", line)
        if match is None:
            continue
        indent, expression, comment = match.groups()
        if expression.startswith("print("):
            printed.append(comment)
            continue
        try:
            ast.parse(expression, mode="eval")
            ast.literal_eval(comment)
        except (SyntaxError, ValueError):
            continue  # not an expression, or an ordinary comment
        lines[number] = f"{indent}assert ({expression}) == ({comment}), ({expression})"
        values += 1
    return "\n".join(lines), printed, values + len(printed)
