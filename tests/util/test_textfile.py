"""Files that were unusable are read again, and the log tells of each reason once."""

from __future__ import annotations

import pytest

from raftstate._util.textfile import Reloaded
from raftstate.errors import ConfigError


class Files:
    """Files with one stamp. `content`: their value, or the error that their load raises."""

    def __init__(self) -> None:
        self.content: str | Exception = "first"
        self.stamp = 1
        self.loads = 0
        self.warnings: list[str] = []
        self.reloaded = Reloaded(self.load, self.warnings.append, lambda: self.stamp)

    def load(self) -> str:
        self.loads += 1
        if isinstance(self.content, Exception):
            raise self.content
        return self.content


def test_files_that_never_gave_a_value_raise_and_are_tried_again() -> None:
    files = Files()
    files.content = ConfigError("empty")
    with pytest.raises(ConfigError, match="empty"):
        files.reloaded.read()
    files.content = "first"
    assert [files.reloaded.read() for _ in range(3)] == ["first"] * 3
    assert (files.loads, files.warnings) == (2, [])


def test_refused_files_are_taken_without_a_change_of_their_stamp() -> None:
    files = Files()
    files.reloaded.read()
    files.stamp = 2
    for files.content in [ConfigError("early"), OSError("busy")] * 3:
        assert files.reloaded.read() == "first"
    files.content = "second"
    assert (files.reloaded.read(), files.warnings) == ("second", ["early", "busy"])


def test_new_files_with_the_same_mistake_get_a_warning_of_their_own() -> None:
    files = Files()
    files.reloaded.read()
    files.content = ConfigError("open")
    for files.stamp in (2, 2, 3, 3):
        files.reloaded.read()
    assert files.warnings == ["open", "open"]
