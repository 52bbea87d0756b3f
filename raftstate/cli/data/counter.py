"""counter: get, add, set."""

from __future__ import annotations

from typing import Annotated

from raftstate.cli._shared.common import bytes_field, raw_argument
from raftstate.cli._shared.group import Group
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import ClusterOptions

BoundOption = Annotated[int | None, Option(show_default="none")]

app = Group("counter", "Use a counter: a key that holds a whole number. A missing key counts as 0.")


@app.add()
def get(options: ClusterOptions, key: str) -> None:
    """Print the total of a counter."""
    with options.reader() as client:
        _report(options, key, client.counter(raw_argument(key)).get())


@app.add()
def add(
    options: ClusterOptions,
    key: str,
    amount: Annotated[int, Argument()] = 1,
    at_least: BoundOption = None,
    at_most: BoundOption = None,
) -> None:
    """Add to a counter, and print the new total. Exit code 1: it would have been out of its bounds.

    Args:
        amount: A whole number. A negative one subtracts.
        at_least: Add nothing if the new total would be below this.
        at_most: Add nothing if the new total would be above this.
    """
    with options.client() as client:
        total = client.counter(raw_argument(key)).add(amount, at_least=at_least, at_most=at_most)
    _report(options, key, total)


@app.add("set")
def set_(options: ClusterOptions, key: str, total: int) -> None:
    """Replace the total of a counter, and print it."""
    with options.client() as client:
        client.counter(raw_argument(key)).set(total)
    _report(options, key, total)


def _report(options: ClusterOptions, key: str, total: int) -> None:
    options.report({**bytes_field("key", raw_argument(key)), "total": total}, str(total))
