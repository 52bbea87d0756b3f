"""txn, compact, scan: transactions, and the past."""

from __future__ import annotations

import operator
import re
import shlex
from itertools import islice
from typing import Annotated

import click
from click.exceptions import Exit

from raftstate.cli._shared.common import (
    interval_arguments,
    is_number,
    one_line,
    pair_fields,
    pair_line,
    print_json,
    print_text,
    raw_argument,
    write_lines,
)
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import ClusterOptions, RevisionOption
from raftstate.client import Delete, DeleteResult, Get, KeyValue, Put, PutResult, Range, RangeResult, where
from raftstate.client.txn import TxnOperation
from raftstate.errors import InvalidArgumentError
from raftstate.protocol.compare import Compare
from raftstate.protocol.types import Response

_COMPARE_FORM = (
    "KEY (version | create | mod | lease | value) (= | != | < | >) OPERAND, or KEY (exists|missing)"
)
_OPERATION_FORM = (
    "put KEY VALUE [LEASE], get KEY [REVISION], range START END, prefix PREFIX, delete KEY [END], or"
    " delete-prefix PREFIX"
)
_ATTRIBUTES = {
    "version": "version",
    "create": "create_revision",
    "mod": "mod_revision",
    "lease": "lease",
    "value": "value",
}
_OPERATORS = {"=": operator.eq, "==": operator.eq, "!=": operator.ne, "<": operator.lt, ">": operator.gt}
_PIECE = re.compile(r"""'[^']*'|"(?:\\.|[^"\\])*"|\\.|[^ \t\r\n'"\\]+""", re.DOTALL)
"""A part of a word: in quotes, escaped, or bare."""
_WORD = re.compile(f"(?:{_PIECE.pattern})+", re.DOTALL)
_LINES_SHOWN = 1_000
"""How many pairs a scan prints at once. This saves writes, and the first ones still appear soon."""


def txn(
    options: ClusterOptions,
    when: Annotated[
        list[str] | None, Option(metavar="COMPARE", help=f"A condition: {_COMPARE_FORM}.")
    ] = None,
    then: Annotated[
        list[str] | None,
        Option(metavar="OPERATION", help=f"An operation to run if all conditions hold: {_OPERATION_FORM}."),
    ] = None,
    otherwise: Annotated[list[str] | None, Option("--else", metavar="OPERATION")] = None,
) -> None:
    """Check conditions, then run one of two lists of operations, all in one step. Exit code 1: a condition
    was false.

    Each option is one argument, which is split like in a shell: raftstate txn --when "jobs/1 value = queued"
    --then "put jobs/1 running" --else "get jobs/1". You can give each option several times.

    Splitting drops quotes and backslashes, and warns if they are within a word. So put a value such as JSON
    or a Windows path in single quotes, inside the option's own quotes.

    Args:
        otherwise: An operation to run if a condition does not hold.
    """
    if not (then or otherwise):
        raise InvalidArgumentError("there is nothing to do; give --then or --else", field="then")
    compares = [_compare(each) for each in when or ()]
    success = [_operation(each) for each in then or ()]
    failure = [_operation(each) for each in otherwise or ()]
    with options.client() as client:
        try:
            result = client.txn().when(*compares).then(*success).otherwise(*failure).commit()
        except InvalidArgumentError as error:
            has_range_delete = any(isinstance(each, Delete) and each.range_end for each in success + failure)
            if has_range_delete and client._async.encryption is not None:
                raise  # the client may have split that delete, so the store's positions are not ours
            message = _with_typed_operations(error.message, then or [], otherwise or [])
            raise InvalidArgumentError(message, field=error.field) from error
    if options.json:
        responses = [_response_fields(each) for each in result.responses]
        fields = {"succeeded": result.succeeded, "revision": result.revision, "responses": responses}
        print_json(fields)
    else:
        print_text(f"{'succeeded' if result.succeeded else 'failed'}, revision {result.revision}")
        for operation, response in zip(
            success if result.succeeded else failure, result.responses, strict=True
        ):
            _print_response(operation, response)
    if not result.succeeded:
        raise Exit(1)


def compact(
    options: ClusterOptions,
    revision: int,
) -> None:
    """Forget the history before REVISION. Each node frees the space gradually.

    Args:
        revision: The oldest revision to keep. Reads and watches can't go further back.
    """
    with options.client() as client:
        client.compact(revision)
    options.report({"compacted_revision": revision}, f"compacted up to revision {revision}")


def scan(
    options: ClusterOptions,
    start: Annotated[str | None, Argument(show_default="the lowest key")] = None,
    end: Annotated[str | None, Argument(show_default="none")] = None,
    prefix: str | None = None,
    open_start: Annotated[str | None, Option("--start")] = None,
    revision: RevisionOption = None,
    keys_only: bool = False,
) -> None:
    """Print all pairs of [START, END) as they were at one revision, however many there are.

    One line per pair in key order, with a tab between key and value. Unprintable bytes are escaped as in
    Python. With --json, each line is a JSON object.

    Args:
        start: The first key.
        end: End of the range, not included.
        prefix: Print all keys with this prefix, instead of a range. If it has no value, START is the prefix.
        open_start: Print all keys from this one on, instead of a range.
        keys_only: Don't fetch the values.
    """
    interval_start, interval_end, stem = interval_arguments(start, end, prefix, open_start)
    with options.reader() as client:
        pairs = client.scan(interval_start, interval_end, prefix=stem, revision=revision, keys_only=keys_only)
        if options.json:
            for pair in pairs:
                print_json(pair_fields(pair, with_value=not keys_only))
            return
        lines = (pair_line(pair, keys_only=keys_only) for pair in pairs)
        while batch := list(islice(lines, _LINES_SHOWN)):
            write_lines(batch)


# ---- arguments


def _words(text: str, form: str) -> list[str]:
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise InvalidArgumentError(f"{text!r:.200}: {error}; the form is {form}") from error
    for typed in _WORD.findall(text):
        if _loses_characters(typed):
            warning = (
                f"raftstate: {typed:.80} is read as {shlex.split(typed)[0]:.80}, as a shell would read it. To"
                " keep its quotes and backslashes, put the whole word in single quotes"
            )
            click.echo(one_line(warning), err=True)
    return words


def _loses_characters(word: str) -> bool:
    """Return whether splitting drops quotes or backslashes that look like a part of the word itself."""
    pieces = _PIECE.findall(word)
    has_quotes = any(each[0] in "'\"" for each in pieces)
    has_bare = any(each[0] not in "'\"\\" for each in pieces)
    return (has_quotes and has_bare) or any(each[0] == "\\" and each[1] not in " '\"" for each in pieces)


def _compare(text: str) -> Compare:
    match _words(text, _COMPARE_FORM):
        case [key, "exists"]:
            return where(raw_argument(key)).exists()
        case [key, "missing"]:
            return where(raw_argument(key)).missing()
        case [key, attribute, "=" | "==" | "!=" | "<" | ">" as sign, operand] if attribute in _ATTRIBUTES:
            subject = getattr(where(raw_argument(key)), _ATTRIBUTES[attribute])
            value = raw_argument(operand) if attribute == "value" else _number(operand, text)
            compare: Compare = _OPERATORS[sign](subject, value)
            return compare
    raise InvalidArgumentError(f"{text!r:.200} is not a condition; the form is {_COMPARE_FORM}", field="when")


def _operation(text: str) -> TxnOperation:
    match _words(text, _OPERATION_FORM):
        case ["put", key, value]:
            return Put(raw_argument(key), raw_argument(value))
        case ["put", key, value, lease]:
            return Put(raw_argument(key), raw_argument(value), lease=_number(lease, text))
        case ["get", key]:
            return Get(raw_argument(key))
        case ["get", key, revision]:
            return Get(raw_argument(key), revision=_number(revision, text))
        case ["range", start, end]:
            return Range(raw_argument(start), raw_argument(end))
        case ["prefix", prefix]:
            return Range(prefix=raw_argument(prefix))
        case ["delete", key]:
            return Delete(raw_argument(key))
        case ["delete", key, end]:
            return Delete(raw_argument(key), range_end=raw_argument(end))
        case ["delete-prefix", prefix] if prefix:
            return Delete(raw_argument(prefix), prefix=True)
    raise InvalidArgumentError(
        f"{text!r:.200} is not an operation; the form is {_OPERATION_FORM}", field="then"
    )


def _number(word: str, text: str) -> int:
    if word.isascii() and is_number(word):
        return int(word)
    raise InvalidArgumentError(f"{text!r:.200}: {word!r:.80} is not a whole number of a possible size")


# ---- results


def _with_typed_operations(message: str, then: list[str], otherwise: list[str]) -> str:
    """Replace each position in a store's refusal, such as `success[1]`, by the option that was typed."""
    typed = {
        f"{branch}[{position}]": f"{option} {text!r:.200}"
        for branch, option, texts in (("success", "--then", then), ("failure", "--else", otherwise))
        for position, text in enumerate(texts)
    }
    return re.sub(r"(success|failure)\[\d+\]", lambda found: typed.get(found[0], found[0]), message)


def _response_fields(response: Response) -> dict[str, object] | None:
    match response:
        case None:
            return None
        case KeyValue():
            return pair_fields(response)
        case PutResult():
            return {"revision": response.revision}
        case DeleteResult():
            return {"deleted": response.deleted}
        case RangeResult():
            kvs = [pair_fields(pair) for pair in response]
            return {"kvs": kvs, "count": response.count, "more": response.more}


def _print_response(operation: TxnOperation, response: Response) -> None:
    match response:
        case KeyValue():
            print_text(pair_line(response))
        case DeleteResult():
            print_text(f"deleted {response.deleted}")
        case RangeResult():
            write_lines(pair_line(pair) for pair in response)
        case None if isinstance(operation, Get):
            print_text("there is no such key")
        case _:
            print_text("done")
