"""Writes commands that a person can paste into a shell."""

from __future__ import annotations

import os
import re
import shlex

_COMMAND = re.compile(r"""\((raftstate (?:[^()'"]|'[^']*'|"[^"]*")+)\)""")


def quoted(word: str | os.PathLike[str]) -> str:
    """Return a word as a shell needs it, in printable characters on one line.

    A word with other characters gets the form `$'...'`, which bash and zsh know.
    """
    text = os.fspath(word)
    if text.isprintable():
        return shlex.quote(text)
    return f"$'{''.join(map(_escaped, text))}'"


def _escaped(character: str) -> str:
    if character.isprintable() and character not in "\\'":
        return character
    return "".join(f"\\{byte:03o}" for byte in character.encode(errors="surrogateescape"))


def command(words: str, *arguments: str) -> str:
    """Return a raftstate command. `words`: its name and options, already quoted."""
    end_of_options = ["--"] if any(each.startswith("-") for each in arguments) else []
    return " ".join(("raftstate", words, *end_of_options, *map(quoted, arguments)))


def with_commands(advice: str) -> list[str]:
    """Split advice into a list in which text and commands alternate. It has its commands in parentheses."""
    return _COMMAND.split(advice)
