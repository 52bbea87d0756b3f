"""Bytes become text. Files that were unusable are read again, and the log tells of each reason once."""

from __future__ import annotations

import io

import pytest

from raftstate._util.textfile import EncodingError, Reloaded, lines_of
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


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_marks_and_line_ends_make_no_difference(encoding: str, line_end: str) -> None:
    file = io.BytesIO(line_end.join(["größer", "a\u2028b", "last"]).encode(encoding))
    assert list(lines_of(file)) == ["größer\n", "a\u2028b\n", "last"]


@pytest.mark.parametrize("line", [1, 2, 5_000])
@pytest.mark.parametrize(
    ("encoding", "wrong"), [("utf-8", b"\xf6\n"), ("utf-8-sig", b"\xc3"), ("utf-16", b"x")]
)
def test_the_error_names_the_line(line: int, encoding: str, wrong: bytes) -> None:
    file = io.BytesIO(("größer \u010a\r\n" * (line - 1) + "last").encode(encoding) + wrong)
    with pytest.raises(EncodingError, match=rf"^line {line}: .*; save it as UTF-8$"):
        list(lines_of(file, 4))


def test_a_long_line_is_not_read_whole() -> None:
    file = io.BytesIO(b"x" * 1_000_000)
    pieces = lines_of(file, 10)
    assert (next(pieces), file.tell() < 100_000) == ("x" * 10, True)
