"""put, get, delete, range."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Annotated, Literal

import click
from click.exceptions import Exit

from raftstate.admin.follower_lag import lag_text
from raftstate.cli._shared.common import (
    interval_arguments,
    pair_fields,
    pair_line,
    print_json,
    print_text,
    printable,
    raw_argument,
    tell,
    write_lines,
    write_out,
)
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import ClusterOptions, RevisionOption
from raftstate.client import Client, KeyValue, RangeResult, SortBy
from raftstate.client.connection.engine import CLUSTER, engine_of
from raftstate.errors import InvalidArgumentError, RaftstateError
from raftstate.protocol.limits import MAX_LAG_MS_DEFAULT, PAGE_PAIRS_MAX, VALUE_BYTES_MAX
from raftstate.protocol.requests import MAX_LAG_MS_OMITTED
from raftstate.protocol.types import IfStale

ConsistencyOption = Annotated[
    # "session" is left out: it only helps several calls of one process, and each command is a process of its
    # own.
    Literal["linearizable", "bounded", "local"],
    Option(
        help='How fresh the answer must be: "linearizable" (the latest), "bounded" (at most --max-lag-ms'
        ' old), or "local" (whatever the node has).'
    ),
]
LagOption = Annotated[
    int | None,
    Option(
        "--max-lag-ms",
        min=1,
        show_default=str(MAX_LAG_MS_DEFAULT),
        help="Maximum age in milliseconds for --consistency bounded.",
    ),
]
IfStaleOption = Annotated[
    IfStale,
    Option(
        help="What to do if a node's data may be older than --max-lag-ms:"
        ' "forward" the read to another node, "wait" for this one, or "fail" and say how old it may be.'
    ),
]
VerboseOption = Annotated[
    bool,
    Option("--verbose", help="Also print to stderr which node has answered, and how old its data may be."),
]


def put(
    options: ClusterOptions,
    key: str,
    value: str,
    lease: Annotated[int, Option(min=0, show_default="none")] = 0,
    ttl: Annotated[float | None, Option(show_default="none")] = None,
    owner: Annotated[str | None, Option(show_default="none")] = None,
) -> None:
    """Store VALUE under KEY. Without --lease or --ttl, KEY does not expire, even if it did before.

    Args:
        key: 1 to 2,048 bytes.
        value: The value, at most 8 MiB. "-" reads it from stdin.
        lease: Attach KEY to the lease with this id. The key is deleted when the lease ends.
        ttl: Delete KEY after this many seconds, from 1 to 9e9. That may be late by a tenth of the time, or
            by a second.
        owner: Encrypt VALUE under this owner's key; see `raftstate keys`.
    """
    raw = _read_value() if value == "-" else raw_argument(value)
    with options.client() as client:
        result = client.put(raw_argument(key), raw, lease=lease, ttl=ttl, owner=owner)
    options.report({"revision": result.revision}, f"revision {result.revision}")


def get(
    options: ClusterOptions,
    key: str,
    revision: RevisionOption = None,
    consistency: ConsistencyOption = "linearizable",
    max_lag_ms: LagOption = None,
    if_stale: IfStaleOption = "forward",
    verbose: VerboseOption = False,
) -> None:
    """Print the value of KEY. A pipe or a file gets its exact bytes. Exit code 1: there is no such key.

    Args:
        key: 1 to 2,048 bytes.
    """
    with options.reader() as client:
        pair = client.get(
            raw_argument(key),
            revision=revision,
            consistency=consistency,
            max_lag_ms=_bound(consistency, max_lag_ms),
            if_stale=if_stale,
        )
        if verbose and pair is not None:
            _tell_source(client, pair)
    if options.json:
        print_json(None if pair is None else {**pair_fields(pair), **_source_fields(pair)})
    elif pair is not None and sys.stdout.isatty():
        print_text(pair.value.decode(errors="backslashreplace"))
    elif pair is not None:
        write_out(pair.value)
    if pair is None:
        tell(f"there is no key {printable(raw_argument(key))}")
        raise Exit(1)


def delete(
    options: ClusterOptions,
    key: str,
    end: Annotated[str | None, Argument()] = None,
    prefix: bool = False,
    every_key: Annotated[bool, Option("--all")] = False,
    in_portions: bool = False,
) -> None:
    """Delete KEY, the range [KEY, END), or all keys with the prefix KEY.

    The delete is atomic, and other writes wait for it. Except on etcd, it covers at most 100,000 keys. With
    --in-portions it is not atomic, and they wait only for one portion. If that is interrupted, some keys are
    left: run it again.

    Args:
        key: The key, or the first key of a range.
        end: Delete all keys from KEY up to, but not including, END.
        prefix: Delete all keys that begin with KEY.
        every_key: Confirm that --prefix with an empty KEY deletes every key.
        in_portions: Delete any number of keys, 1,000 at a time.
    """
    if prefix and end is not None:
        raise InvalidArgumentError("give END or --prefix, not both", field="end")
    if prefix and not key and not every_key:
        raise InvalidArgumentError(
            "an empty prefix matches every key; add --all to delete them all", field="key"
        )
    with options.client() as client:
        range_end = None if end is None else raw_argument(end)
        result = client.delete(raw_argument(key), range_end=range_end, prefix=prefix, in_portions=in_portions)
    options.report(
        {"deleted": result.deleted, "revision": result.revision},
        f"deleted {result.deleted}, revision {result.revision}",
    )


def range_(
    options: ClusterOptions,
    start: Annotated[str | None, Argument(show_default="the lowest key")] = None,
    end: Annotated[str | None, Argument(show_default="none")] = None,
    prefix: str | None = None,
    open_start: Annotated[str | None, Option("--start")] = None,
    limit: Annotated[int | None, Option(min=1, show_default="all")] = None,
    revision: RevisionOption = None,
    sort: Annotated[SortBy | None, Option(show_default="key")] = None,
    descending: bool = False,
    keys_only: bool = False,
    count_only: bool = False,
    consistency: ConsistencyOption = "linearizable",
    max_lag_ms: LagOption = None,
    if_stale: IfStaleOption = "forward",
    verbose: VerboseOption = False,
) -> None:
    """Print the pairs of [START, END), one per line, with a tab between key and value.

    Unprintable bytes are escaped as in Python; --json has the exact bytes. All pairs are of one revision.
    --sort and --descending work only if the result fits one answer: 10,000 pairs or 3 MiB (on etcd, 1,000).
    Except on etcd, they refuse a range of more than 100,000 keys, even with --limit. Nodes don't if the order
    is by key.

    Args:
        start: The first key.
        end: End of the range, not included.
        prefix: Print all keys with this prefix, instead of a range. If it has no value, START is the prefix.
        open_start: Print all keys from this one on, instead of a range.
        limit: Maximum number of pairs to print.
        sort: Sort by key, value, version, create or mod. The last two are the revisions of the first and the
            last put.
        descending: Largest first.
        keys_only: Don't fetch the values.
        count_only: Print only the number of keys.
    """
    interval_start, interval_end, stem = interval_arguments(start, end, prefix, open_start)

    def read(client: Client, first: bytes | None, wanted: int, at: int | None) -> RangeResult:
        return client.range(
            first,
            interval_end,
            prefix=stem,
            limit=wanted,
            revision=revision or at,
            sort=sort,
            descending=descending,
            keys_only=keys_only,
            count_only=count_only,
            consistency=consistency,
            max_lag_ms=_bound(consistency, max_lag_ms),
            if_stale=if_stale,
        )

    with options.reader() as client:
        rest = _pages(read, client, interval_start, limit)
        first_page = next(rest)
        if verbose:
            _tell_source(client, first_page)
        pages = chain([first_page], rest)
        if options.json:
            _print_range_json(list(pages), keys_only=keys_only)
        else:
            _print_range(pages, keys_only=keys_only, count_only=count_only)


def _pages(
    read: Callable[[Client, bytes | None, int, int | None], RangeResult],
    client: Client,
    first: bytes | None,
    limit: int | None,
) -> Iterator[RangeResult]:
    """Yield answers until the range ends or `limit` pairs were read.

    Raises `InvalidArgumentError` for a sorted range that does not fit one answer.
    """
    left = limit
    revision = None
    while True:
        page = read(client, first, left or PAGE_PAIRS_MAX, revision)
        revision = revision or page.revision
        left = None if left is None else left - len(page)
        is_last = left == 0 or not page.more or not page.kvs
        if not is_last and not page.by_key:
            raise InvalidArgumentError(
                f"--sort and --descending only work if the result fits one answer, but only {len(page)} of"
                f" {page.count} pairs do. Give a smaller --limit, or sort the output of `raftstate scan`",
                field="sort",
            )
        yield page
        if is_last:
            return
        first = page.next_start


def _print_range_json(pages: list[RangeResult], *, keys_only: bool) -> None:
    pairs = [pair_fields(pair, with_value=not keys_only) for page in pages for pair in page]
    first = pages[0]
    fields = {"count": first.count, "revision": first.revision, **_source_fields(first)}
    print_json({"kvs": pairs, "more": pages[-1].more, **fields})


def _print_range(pages: Iterator[RangeResult], *, keys_only: bool, count_only: bool) -> None:
    shown = 0
    left_out = 0
    for page in pages:
        if count_only:
            print_text(str(page.count))
            return
        write_lines(pair_line(pair, keys_only=keys_only) for pair in page)
        shown += len(page)
        left_out = page.count - len(page)
    if left_out:
        tell(f"{shown} of {shown + left_out} keys; --limit left the others out")


def _source_fields(result: KeyValue | RangeResult) -> dict[str, float | None]:
    return {"staleness_ms": result.staleness_ms, "node_id": result.node_id}


def _tell_source(client: Client, result: KeyValue | RangeResult) -> None:
    age_ms = result.staleness_ms
    age = "unknown" if age_ms is None else f"at most {lag_text(age_ms)}"
    click.echo(f"answered by {_describe_node(client, result.node_id)}; age {age}", err=True)


def _describe_node(client: Client, node_id: int | None) -> str:
    """Return a node's name and role, or only its id if it gives no status."""
    if engine_of(client.endpoints) is not CLUSTER:
        return engine_of(client.endpoints).name
    with suppress(RaftstateError):  # the read has worked, so the command must not fail
        for node in client.status():
            if node.node_id == node_id and node.name:
                return f"{node.name} ({node.role})"
    return f"node {node_id}"


def _read_value() -> bytes:
    """Read stdin, up to one byte more than a value may have. That is enough to refuse it."""
    if sys.stdin is None:
        raise InvalidArgumentError("VALUE is -, but stdin is closed", field="value")
    raw = sys.stdin.buffer.read(VALUE_BYTES_MAX + 1)
    if len(raw) > VALUE_BYTES_MAX:
        raise InvalidArgumentError(
            f"stdin has more than {VALUE_BYTES_MAX} bytes, the maximum for a value; split it over several"
            " keys",
            field="value",
        )
    return raw


def _bound(consistency: str, max_lag_ms: int | None) -> int:
    """Return a read's `max_lag_ms`. The refusal is the client's, with the options' names."""
    if max_lag_ms is None:
        return MAX_LAG_MS_OMITTED
    if consistency == "local":
        raise InvalidArgumentError(
            "with --consistency local, the answer may be of any age; give --consistency bounded, or leave out"
            " --max-lag-ms",
            field="max_lag_ms",
        )
    return max_lag_ms
