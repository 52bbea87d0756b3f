"""Keys and values that begin with a dash are distinguished from options."""

from __future__ import annotations

import re
import string

import pytest

from tests.cli.fake_client import FakeClient
from tests.support.commands import Run


def test_negative_numbers_are_keys_and_values(run: Run, client: FakeClient) -> None:
    assert run("put", "number", "-100").code == 0
    assert run("put", "-5", "-.5", "--json").code == 0
    assert run("get", "number").out == b"-100"
    assert run("get", "--json", "-5").code == 0
    assert run("range", "-1", "z").out == b"-5\t-.5\nnumber\t-100\n"
    assert run("delete", "-5").code == 0
    assert list(client.rows) == [b"number"]


def test_no_letter_in_such_a_word_is_taken_for_an_option(run: Run, client: FakeClient) -> None:
    key = f"-1{string.ascii_letters}"
    assert run("put", key, key).code == 0
    assert run("get", key) == (0, key.encode(), "")
    assert run("range", key, "z", "--keys-only") == (0, f"{key}\n".encode(), "")


def test_a_negative_number_after_an_option_is_the_option_s_value(run: Run, client: FakeClient) -> None:
    assert run("range", "--prefix", "-5").code == 0
    assert "Invalid value for '--lease'" in run("put", "--lease", "-5", "a", "b").err


@pytest.mark.parametrize("command", ["range", "scan"])
@pytest.mark.parametrize(
    "line",
    [
        "k/ --prefix",
        "--prefix k/",
        "--prefix=k/",
        "k/ --prefix --keys-only",
        "k/ --prefix --timeout=9",
        "--prefix -- k/",
    ],
)
def test_a_prefix_stands_before_or_after_its_option(
    run: Run, client: FakeClient, command: str, line: str
) -> None:
    assert run(command, *line.split()).code == 0
    [(start, end, *_, options)] = client.calls
    assert (start, end, options["prefix"]) == (None, None, b"k/")


@pytest.mark.parametrize("line", ["range --prefix", "range a b --prefix", "scan a --prefix b"])
def test_a_prefix_without_a_value_or_with_a_range_is_refused(run: Run, client: FakeClient, line: str) -> None:
    assert run(*line.split()).code == 2
    assert client.calls == []


@pytest.mark.parametrize(
    ("line", "unknown", "way"),
    [
        ("put k --value", "--value", "raftstate put -- KEY VALUE"),
        ("put k -100 --jsn", "--jsn", "raftstate put -- KEY VALUE"),
        ("get -k", "-k", "raftstate get -- KEY"),
        ("delete -k", "-k", "raftstate delete -- KEY"),
        ("watch -k", "-k", "raftstate watch -- PREFIX"),
        ("lock l echo -n", "-n", "raftstate lock -- NAME"),
    ],
)
def test_the_error_about_an_unknown_option_explains_two_dashes(
    run: Run, client: FakeClient, line: str, unknown: str, way: str
) -> None:
    code, out, err = run(*line.split())
    told = " ".join(err.split())
    assert (code, out) == (2, b"")
    assert re.search(
        rf"No such option '{unknown}'\.( Did you mean .*)? If it is an argument, put -- before", told
    )
    assert way in told


def test_after_two_dashes_everything_is_an_argument(run: Run, client: FakeClient) -> None:
    assert run("put", "--json", "--", "-k", "--value").code == 0
    assert run("get", "--", "-k").out == b"--value"
    assert run("range", "--", "--prefix", "z").out == b"-k\t--value\n"


def test_without_arguments_the_error_does_not_mention_two_dashes(run: Run, client: FakeClient) -> None:
    told = run("status", "--jsn").err
    assert re.search("No such option:? '?--jsn", told)
    assert " -- " not in told
