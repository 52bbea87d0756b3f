"""The output of one command. It can be indented, and is empty at log level NONE."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

LOG_LEVELS = ("DEBUG", "INFO", "WARN", "ERROR", "FATAL", "NONE")


class CommandError(Exception):
    """A command can't be carried out. The message has etcd's words, and is the command's output."""


class Output:
    """Collects the text that a command prints. The core logs nothing, so all log levels are alike except
    NONE, which suppresses the commands' output, too."""

    def __init__(self) -> None:
        self.level = "DEBUG"
        self._parts: list[str] = []

    @property
    def quiet(self) -> bool:
        return self.level == "NONE"

    def write(self, text: str) -> None:
        if not self.quiet:
            self._parts.append(text)

    def take(self) -> str:
        """Return and forget all text since the last call."""
        text, self._parts = "".join(self._parts), []
        return text

    @contextmanager
    def indented(self) -> Iterator[None]:
        """Indent the text that is written within this context by two spaces."""
        outer, self._parts = self._parts, []
        try:
            yield
        finally:
            text = self.take()
            self._parts = outer
            self._parts.extend(f"  {line}\n" for line in text.removesuffix("\n").split("\n") if text)
