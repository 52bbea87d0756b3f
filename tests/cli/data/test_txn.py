"""Tests `raftstate txn`, `compact` and `scan`."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import pytest

from raftstate import Client, Delete, Get, Put, Range, where
from raftstate.client import DeleteResult, KeyValue, PutResult, RangeResult, TxnResult
from tests.cli.fake_client import FakeClient
from tests.support.commands import Run

PAIR = KeyValue(b"k\xff", b"v", 2, 3, 2)


@pytest.mark.parametrize(
    ("text", "compare"),
    [
        ("k version = 0", where("k").version == 0),
        ("k version == 2", where("k").version == 2),
        ("k create != 3", where("k").create_revision != 3),
        ("k mod < 4", where("k").mod_revision < 4),
        ("k lease > 5", where("k").lease > 5),
        ("k value = '  two words'", where("k").value == b"  two words"),
        ("'a b' exists", where("a b").exists()),
        ("k missing", where("k").missing()),
        ("\udcff value = \udcfe", where(b"\xff").value == b"\xfe"),
    ],
)
def test_conditions_are_parsed(run: Run, client: FakeClient, text: str, compare: object) -> None:
    client.txn_result = TxnResult(1, True, (None,))
    assert run("txn", "--when", text, "--then", "get k").code == 0
    assert client.calls[0] == ("when", compare)


def test_operations_are_parsed(run: Run, client: FakeClient) -> None:
    client.txn_result = TxnResult(1, True, (None,) * 9)
    words = [
        "put k 'a value'",
        "put k v 77",
        "get k",
        "get k 5",
        "range a b",
        "prefix a/",
        "delete k",
        "delete a b",
        "delete-prefix a/",
    ]
    then = [part for each in words for part in ("--then", each)]
    assert run("txn", *then, "--else", "get \udcff", "--else", "put k ''").code == 0
    assert client.calls == [
        ("when",),
        (
            "then",
            Put(b"k", b"a value"),
            Put(b"k", b"v", lease=77),
            Get(b"k"),
            Get(b"k", revision=5),
            Range(b"a", b"b"),
            Range(prefix=b"a/"),
            Delete(b"k"),
            Delete(b"a", range_end=b"b"),
            Delete(b"a/", prefix=True),
        ),
        ("otherwise", Get(b"\xff"), Put(b"k", b"")),
    ]


@pytest.mark.parametrize(
    ("option", "text", "says"),
    [
        ("--when", "k", "'k' is not a condition; the form is KEY (version |"),
        ("--when", "k size = 1", "is not a condition"),
        ("--when", "k version ~ 1", "is not a condition"),
        ("--when", "k version = one", "'one' is not a whole number"),
        ("--when", "k version = -1", "'-1' is not a whole number"),
        ("--when", "k version = ²", "is not a whole number"),
        ("--when", "k value = 'x", "No closing quotation; the form is KEY"),
        ("--then", "", "'' is not an operation; the form is put KEY VALUE"),
        ("--then", "put k", "is not an operation"),
        ("--then", "put k v lease", "'lease' is not a whole number"),
        ("--else", "delete-prefix ''", "is not an operation"),
        ("--else", "get 'x", "No closing quotation; the form is put"),
    ],
)
def test_the_error_about_an_invalid_text_shows_the_valid_forms(
    run: Run, client: FakeClient, option: str, text: str, says: str
) -> None:
    code, out, err = run("txn", "--then", "get k", option, text)
    assert (code, out, client.calls) == (2, b"", [])
    assert says in err


RESPONSES = (
    PutResult(9),
    PAIR,
    None,
    DeleteResult(9, 2),
    RangeResult(kvs=(PAIR, PAIR), more=False, count=2, revision=9),
)
OPERATIONS = ("put k v", "get k", "get k", "delete a b", "prefix k")


def test_txn_prints_the_result_of_each_operation(run: Run, client: FakeClient) -> None:
    client.txn_result = TxnResult(9, True, RESPONSES)
    arguments = [part for each in OPERATIONS for part in ("--then", each)]
    assert run("txn", *arguments) == (
        0,
        b"succeeded, revision 9\ndone\nk\\xff\tv\nthere is no such key\ndeleted 2\nk\\xff\tv\nk\\xff\tv\n",
        "",
    )


def test_txn_has_exit_code_1_if_the_else_branch_ran(run: Run, client: FakeClient) -> None:
    client.txn_result = TxnResult(9, False, RESPONSES)
    arguments = [part for each in OPERATIONS for part in ("--else", each)]
    code, out, err = run("txn", "--when", "k exists", "--then", "put k v", *arguments)
    assert (code, err) == (1, "")
    assert out.startswith(b"failed, revision 9\ndone\nk\\xff\tv\nthere is")
    code, out, _ = run("txn", *arguments, "--json")
    pair = {
        "key_base64": "a/8=",
        "value": "v",
        "create_revision": 2,
        "mod_revision": 3,
        "version": 2,
        "lease": "0",
    }
    assert code == 1
    assert json.loads(out) == {
        "succeeded": False,
        "revision": 9,
        "responses": [
            {"revision": 9},
            pair,
            None,
            {"deleted": 2},
            {"kvs": [pair, pair], "count": 2, "more": False},
        ],
    }


def test_compact_prints_the_revision(run: Run, client: FakeClient) -> None:
    assert run("compact", "5") == (0, b"compacted up to revision 5\n", "")
    assert json.loads(run("compact", "6", "--json").out) == {"compacted_revision": 6}
    assert client.calls == [5, 6]


def test_scan_prints_all_pairs(run: Run, client: FakeClient) -> None:
    # `scan` prints pairs in batches, and these are more than one batch.
    for number in range(1_500):
        client.put(b"k%04d" % number, b"\xff")
    code, out, err = run("scan", "k", "l", "--revision", "7")
    assert (code, err) == (0, "")
    assert out.decode().splitlines() == [f"k{number:04}\t\\xff" for number in range(1_500)]
    assert run("scan", "--prefix", "k", "--keys-only").out.startswith(b"k0000\nk0001\n")
    assert client.calls == [
        (b"k", b"l", {"prefix": None, "revision": 7, "keys_only": False}),
        (None, None, {"prefix": b"k", "revision": None, "keys_only": True}),
    ]


def test_scan_as_json_prints_one_object_per_line(run: Run, client: FakeClient) -> None:
    client.put(b"a", b"\xff")
    client.put(b"b", b"v")
    lines = run("scan", "--json").out.splitlines()
    assert [json.loads(line).get("value_base64") for line in lines] == ["/w==", None]
    assert "value" not in json.loads(run("scan", "--json", "--keys-only").out.splitlines()[1])


@pytest.mark.gate
@pytest.mark.parametrize(
    ("typed", "value", "warns"),
    [
        ('{"a":"b"}', "{a:b}", True),
        ("C:\\new", "C:new", True),
        ('"a":"b"', "a:b", True),
        ("""'{"a": "b"}'""", '{"a": "b"}', False),
        ('"two \\"words\\""', 'two "words"', False),
        ("two\\ words", "two words", False),
        (shlex.quote("it's"), "it's", False),
        ("''", "", False),
    ],
)
def test_dropping_quotes_or_backslashes_within_a_value_warns(
    run: Run, url: str, store: Client, typed: str, value: str, warns: bool
) -> None:
    store.put("k", b"old")
    code, _, said = run("txn", "--then", f"put k {typed}", "--url", url)
    assert (code, store.get("k").value) == (0, value.encode())
    assert said.partition(", as a shell")[0] == f"raftstate: {typed} is read as {value}" * warns


@pytest.mark.gate
@pytest.mark.parametrize("option", ["--then", "--else"])
@pytest.mark.parametrize(
    ("first", "says"),
    [
        ("put k 1", "puts the key that {} puts"),
        ("delete k", "puts a key that {} deletes"),
        pytest.param("delete-prefix k", "puts a key that {} deletes", marks=pytest.mark.in_clear),
    ],
)
def test_two_writes_of_one_key_are_named_as_they_were_typed(
    run: Run, url: str, option: str, first: str, says: str
) -> None:
    code, _, said = run("txn", option, "put other 0", option, first, option, "put k 2", "--url", url)
    assert code == 2
    assert f"raftstate: {option} 'put k 2' {says.format(f'{option} {first!r}')}: a transaction may" in said


def test_a_key_that_looks_like_a_position_is_shown_as_it_is(run: Run, url: str) -> None:
    twice = ["--then", "put failure[0] a"] * 2
    assert run("txn", *twice, "--else", "get x", "--url", url).err.count("--then 'put failure[0] a'") == 2


@pytest.mark.gate
def test_a_split_range_delete_gets_no_wrong_operation_blamed(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTSTATE_URL", f"sqlite:///{tmp_path}/state.db")
    monkeypatch.setenv("RAFTSTATE_KEYS", run("keys", "new").out.decode().strip())
    assert run("keys", "init").code == 0
    # An encrypted store's client sends this delete in parts, around the rows of its keys.
    operations = ["delete b \udcff\udcff\udcff", "put a 1", "put a 2", "put a2 3"]
    code, _, said = run("txn", *(part for each in operations for part in ("--then", each)))
    assert (code, "puts the key that success[" in said) == (2, True), said
