"""Writes commands that a person can paste into a shell."""

from __future__ import annotations

import os
import re
import shlex

_COMMAND = re.compile(r"""\((raftstate (?:[^()'"]|'[^']*'|"[^"]*")+)\)""")
_SPECIAL = "\\'\"%!"
"""Quotes would end the word, printf reads `%`, and an interactive shell may expand `!`."""


def quoted(word: str | os.PathLike[str]) -> str:
    """Return a word as a POSIX shell needs it, in printable characters on one line.

    A word that ends with a line break gets the form `$'...'`, which needs bash or zsh. The portable form
    would lose that line break.
    """
    text = os.fspath(word)
    if text.isprintable():
        return shlex.quote(text)
    escaped = "".join(map(_escaped, text))
    if text.endswith("\n"):
        return f"$'{escaped}'"
    return f"\"$(printf -- '{escaped}')\""


def _escaped(character: str) -> str:
    if character.isprintable() and character not in _SPECIAL:
        return character
    return "".join(f"\\{byte:03o}" for byte in character.encode(errors="surrogateescape"))


def command(words: str, *arguments: str) -> str:
    """Return a raftstate command. `words`: its name and options, already quoted."""
    end_of_options = ["--"] if any(each.startswith("-") for each in arguments) else []
    return " ".join(("raftstate", words, *end_of_options, *map(quoted, arguments)))


def with_commands(advice: str) -> list[str]:
    """Split advice into a list in which text and commands alternate. It has its commands in parentheses."""
    return _COMMAND.split(advice)
