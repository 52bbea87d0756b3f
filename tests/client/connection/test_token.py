"""The token of a client: where it comes from, and where it must not appear."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.client.api.users import new_token, parse_right
from raftstate.client.connection.token import token_from
from raftstate.errors import ConfigError, InvalidArgumentError
from raftstate.protocol.types import RightStatus


def test_a_token_is_taken_from_the_argument_the_variable_or_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert token_from(None).read() == ""
    file = tmp_path / "token"
    file.write_text("of-the-file\n")
    monkeypatch.setenv("RAFTSTATE_TOKEN_FILE", str(file))
    by_file = token_from(None)
    assert by_file.read() == "of-the-file"
    file.write_text("another")
    assert by_file.read() == "another"  # a running program reads a rotated token
    monkeypatch.setenv("RAFTSTATE_TOKEN", "of-the-variable")
    assert token_from(None).read() == "of-the-variable"
    assert token_from("given").read() == "given"
    assert "given" not in repr(token_from("given"))


@pytest.mark.parametrize("spoil", [Path.unlink, lambda file: file.write_text("")], ids=["missing", "empty"])
def test_the_last_token_serves_while_its_file_is_replaced(
    tmp_path: Path, spoil: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "token"
    file.write_text("first-token")
    monkeypatch.setenv("RAFTSTATE_TOKEN_FILE", str(file))
    token = token_from(None)
    for last, new in (("first-token", "second-token"), ("second-token", "third-token")):
        caplog.clear()
        spoil(file)
        assert [token.read(), token.read()] == [last, last]
        [warning] = caplog.messages
        assert str(file) in warning
        assert last not in warning
        file.write_text(new)
        assert token.read() == new
    spoil(file)
    with pytest.raises((ConfigError, InvalidArgumentError)):
        token_from(None)  # a new client has no last token


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_a_token_file_may_have_the_encoding_that_a_windows_editor_gives_it(
    tmp_path: Path, encoding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "token").write_text("of-the-file\r\n", encoding)
    monkeypatch.setenv("RAFTSTATE_TOKEN_FILE", str(tmp_path / "token"))
    assert token_from(None).read() == "of-the-file"


def test_a_missing_token_file_is_an_error_at_connect(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTSTATE_TOKEN_FILE", "/none")
    with pytest.raises(ConfigError, match="can't read the token in /none"):
        raftstate.connect("127.0.0.1:1")


@pytest.mark.parametrize("wrong", ["", "two words", "line\nbreak", "ümlaut", 7, b"bytes"])
def test_an_invalid_token_is_refused_and_not_repeated_in_the_error(wrong: Any) -> None:
    with pytest.raises(InvalidArgumentError) as refused:
        raftstate.connect("127.0.0.1:1", token=wrong)
    assert not str(wrong).strip() or str(wrong) not in str(refused.value)


@pytest.mark.parametrize(
    "url",
    [
        "raftstate://{}@127.0.0.1:7001",
        "raftstate://user:{}@127.0.0.1:7001",
        "127.0.0.1:7001?token={}",
        "127.0.0.1:7001?cluster=0000000000000001&token={}",
        "127.0.0.1:7001?password={}",
    ],
)
def test_a_url_with_a_secret_is_refused_and_the_secret_not_repeated_in_the_error(url: str) -> None:
    token = new_token()
    with pytest.raises(ConfigError, match="URLs end up in logs") as refused:
        raftstate.connect(url.format(token))
    assert token not in str(refused.value)


@pytest.mark.parametrize("url", ["embedded:none", "etcd://127.0.0.1:1"])
def test_other_stores_take_no_token(url: str) -> None:
    with pytest.raises(InvalidArgumentError, match="leave out token="):
        raftstate.connect_async(url, token="t")


@pytest.mark.parametrize(
    ("text", "action", "prefix"),
    [
        ("rw jobs/", "rw", b"jobs/"),
        ("r", "r", b""),
        ("w with space*", "w", b"with space"),
        ("r ümlaut*", "r", "ümlaut".encode()),
        (r"rw \x07workflow\x00", "rw", b"\x07workflow\x00"),
        (r"r a\\b*", "r", rb"a\b"),
        (r"r \x07workflow", "r", b"\x07workflow"),
        ("r a**", "r", b"a*"),
        ("users", "users", b""),
    ],
)
def test_a_right_can_be_parsed_from_its_written_form(text: str, action: str, prefix: bytes) -> None:
    right = parse_right(text)
    assert (right.action, right.prefix) == (action, prefix)
    assert str(RightStatus(action, prefix)) == text


def test_a_lone_backslash_is_refused() -> None:
    with pytest.raises(InvalidArgumentError, match="a backslash in a prefix"):
        parse_right(r"r a\b")


@pytest.mark.parametrize("text", ["rw tenant1", "r jobs", "w café", r"r a/\x62"])
def test_a_prefix_that_looks_like_a_whole_name_must_say_that_it_is_none(text: str) -> None:
    with pytest.raises(InvalidArgumentError, match="would also cover longer names"):
        parse_right(text)


def test_a_star_may_follow_any_prefix() -> None:
    assert [parse_right(each).prefix for each in ("r jobs/*", "r *", r"r a\x2a")] == [b"jobs/", b"", b"a*"]


@pytest.mark.parametrize("text", ["rw ", "r ", "w ", "users "])
def test_a_right_whose_prefix_an_unset_variable_has_emptied_is_refused(text: str) -> None:
    with pytest.raises(InvalidArgumentError, match="no prefix after it"):
        parse_right(text)
