"""memory: read, search and change what is remembered about an owner."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout
from typing import Annotated, Any, cast

import msgspec

from raftstate.cli._shared.common import cell, format_time
from raftstate.cli._shared.functions import imported
from raftstate.cli._shared.group import Group
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.periods import SinceOption, UntilOption, period_of
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.models import Memory, Remembered
from raftstate.models.memory.item import FACT
from raftstate.models.memory.writes import unknown

app = Group("memory", "Read, search and change what is remembered about an owner.")

OwnerArgument = Annotated[str, Argument(help="The owner of the memories.")]
IdArgument = Annotated[str, Argument(help="The memory's id, as lists show it.")]
KindOption = Annotated[str | None, Option(help="Only memories of this kind.")]
LimitOption = Annotated[int, Option(min=1, help="Maximum number of memories.")]
EmbedOption = Annotated[
    str | None,
    Option(
        metavar="MODULE:FUNCTION",
        help="A function that takes a list of texts, and returns a list of numbers for each.",
        show_default="search by words",
    ),
]
EmbedQueryOption = Annotated[
    str | None,
    Option(metavar="MODULE:FUNCTION", help="The same for questions.", show_default="that of --embed"),
]
FusionOption = Annotated[
    str,
    Option(
        metavar="NAME", help="How --hybrid combines words and meaning: fixed, or adaptive, which finds more."
    ),
]
HybridOption = Annotated[
    bool, Option("--hybrid", help="Search by words and by meaning together. This needs --embed.")
]
NeighborsOption = Annotated[
    bool,
    Option(
        "--neighbors",
        help="Also rank higher the memories added just before or after a match. With --embed, this needs"
        " --hybrid.",
    ),
]
KeepOption = Annotated[
    float | None,
    Option(metavar="SECONDS", help="Forget a memory that is not used for so long.", show_default="never"),
]


@app.add("list")
def list_owners(options: ClusterOptions) -> None:
    """List the owners that have memories. With --json, one object per line."""
    with options.listing("owner", "memories", right=["memories"]) as add_row, options.reader() as client:
        for owner in client.memories():
            count = client.memory(owner).count()
            add_row({"owner": owner, "memories": count}, cell(owner), f"{count:,}")


@app.add()
def show(
    options: ClusterOptions,
    owner: OwnerArgument,
    limit: LimitOption = 20,
    kind: KindOption = None,
    since: SinceOption = None,
    until: UntilOption = None,
) -> None:
    """Print an owner's newest memories. With --json, one object per line."""
    period = period_of(since, until)
    with options.reader() as client:
        _print(options, client.memory(owner).recent(limit, kind=kind, since=period.since, until=period.until))


@app.add()
def search(
    options: ClusterOptions,
    owner: OwnerArgument,
    query: str,
    limit: LimitOption = 10,
    kind: KindOption = None,
    embed: EmbedOption = None,
    embed_query: EmbedQueryOption = None,
    hybrid: HybridOption = False,
    fusion: FusionOption = "fixed",
    neighbors: NeighborsOption = False,
) -> None:
    """Print the memories that fit a query best. This does not count as a use of them. With --json, one object
    per line.

    Args:
        query: A question, or some words.
    """
    with options.reader() as client, redirect_stdout(sys.stderr):
        memory = client.memory(
            owner,
            embed=embed_function(embed),
            embed_query=embed_function(embed_query),
            hybrid=hybrid,
            fusion=cast(Any, fusion),
            neighbors=neighbors,
        )
        found = memory.search(query, limit, kind=kind, renew=False)
    _print(options, found)


@app.add()
def history(options: ClusterOptions, owner: OwnerArgument, id: IdArgument) -> None:
    """Print all versions of a memory, the oldest first. With --json, one object per line."""
    with options.reader() as client:
        versions = _require_memory(client.memory(owner), id).history()
    with options.listing("since (UTC)", "text", "because", "outcome", "score", "metadata") as add_row:
        for each in versions:
            score = "" if each.score is None else f"{each.score:g}"
            texts = each.text, each.because, each.result, score, str(each.metadata or "")
            add_row(msgspec.to_builtins(each), format_time(each.at), *map(cell, texts))


@app.add()
def add(
    options: ClusterOptions,
    owner: OwnerArgument,
    text: str,
    kind: str = FACT,
    because: str | None = None,
    keep: KeepOption = None,
    embed: EmbedOption = None,
) -> None:
    """Remember something, and print its id. A fact that is known already keeps its id.

    Args:
        text: What to remember.
        kind: A name of your own, such as preference, pattern or decision.
        because: The reason for a decision.
    """
    with _open_memory(options, owner, embed, keep) as memory:
        added = memory.add(text, kind=kind, because=because)
    options.report({**added.to_dict(), "new": added.new}, added.id)


@app.add()
def reembed(
    options: ClusterOptions,
    owner: OwnerArgument,
    embed: Annotated[str, Option(metavar="MODULE:FUNCTION", show_default=False)],
) -> None:
    """Give all memories of an owner new embeddings, after a change of the model.

    Args:
        embed: A function that takes a list of texts, and returns a list of numbers for each.
    """
    with _open_memory(options, owner, embed) as memory:
        count = memory.reembed()
    options.report({"owner": owner, "embedded": count}, f"embedded {count:,}")


@app.add()
def update(
    options: ClusterOptions, owner: OwnerArgument, id: IdArgument, text: str, embed: EmbedOption = None
) -> None:
    """Replace the text of a memory. The old one stays in its history.

    Args:
        text: The new text.
    """
    with _open_memory(options, owner, embed) as memory:
        found = _require_memory(memory, id)
        found.update(text)
    options.report(found.to_dict(), f"updated {id}")


@app.add()
def forget(options: ClusterOptions, owner: OwnerArgument, id: IdArgument) -> None:
    """Delete a memory with its history."""
    with options.client() as client:
        if not client.memory(owner).forget(id):
            raise unknown(owner, id)
    options.report({"forgotten": id}, f"forgot {id}")


@app.add()
def erase(options: ClusterOptions, owner: OwnerArgument) -> None:
    """Delete all memories of an owner, and erase the history of all keys, as `raftstate erase` does.

    Their bytes leave the files within minutes, except on PostgreSQL and etcd. If this is interrupted, repeat
    it.
    """
    with options.client() as client:
        count = client.memory(owner).erase()
    options.report({"erased": count}, f"erased {count:,} {'memory' if count == 1 else 'memories'}")


def embed_function(path: str | None) -> Callable[..., Any] | None:
    """Return the function that --embed names. If its module prints as it loads, that goes to stderr."""
    with redirect_stdout(sys.stderr):
        return None if path is None else imported(path, "models:embed")


@contextmanager
def _open_memory(
    options: ClusterOptions, owner: str, embed: str | None, keep: float | None = None
) -> Iterator[Memory]:
    """Open an owner's memories. If `embed` prints anything, that goes to stderr."""
    with options.client() as client, redirect_stdout(sys.stderr):
        yield client.memory(owner, embed=embed_function(embed), keep=keep)


def _require_memory(memory: Memory, id: str) -> Remembered:
    found = memory.get(id)
    if found is None:
        raise unknown(memory.owner, id)
    return found


def _print(options: ClusterOptions, found: list[Remembered]) -> None:
    with options.listing("id", "updated (UTC)", "kind", "times", "text", right=["times"]) as add_row:
        for each in found:
            when = format_time(each.updated_at)
            add_row(each.to_dict(), each.id, when, cell(each.kind), f"{each.times:,}", cell(str(each)))
