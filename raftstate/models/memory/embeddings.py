"""Keeps an owner's stored embeddings usable: makes the missing ones, and notices those of another model."""

from __future__ import annotations

from collections.abc import Sequence
from heapq import nlargest
from typing import NamedTuple

from raftstate._util.logs import hiding_logger, warn_once
from raftstate.errors import ClockOffsetError, PermissionDeniedError, RaftstateError
from raftstate.models.base.search import nearest
from raftstate.models.memory.calls import EMBED_BATCH_SIZE
from raftstate.models.memory.index import SearchHit
from raftstate.models.memory.item import Opened
from raftstate.models.memory.rows import MemoryRecord
from raftstate.models.memory.writes import Draft, write_each

log = hiding_logger("raftstate.models.memory")

_FAILURES_MAX = 16
"""After this many failed calls in a row, the provider seems to be down. One refused text takes up to 8."""
_SAME_COSINE_MIN = 0.9
"""One model gives a text nearly the same embedding each time, also on other hardware or quantized."""


class Embedded(NamedTuple):
    """`refused`: the ids of the texts that `embed` has refused alone. `errors`: all that it has raised."""

    stored: int
    refused: list[str]
    errors: list[Exception]
    gave_up: bool = False


async def embed_and_store(opened: Opened, given: Sequence[MemoryRecord]) -> Embedded:
    """Store embeddings for one batch. If `embed` fails, halve it, so that one text blocks no others."""
    rows, embed, caller = opened
    assert embed is not None
    pairs: list[tuple[MemoryRecord, bytes]] = []
    batches, done, failures = [given], Embedded(0, [], []), 0
    while batches and failures < _FAILURES_MAX:
        batch = batches.pop()
        try:
            pairs += zip(batch, await caller.embed(embed, [each.text for each in batch]), strict=True)
            failures = 0
        except Exception as error:  # noqa: BLE001 - `embed` may raise anything, and the callers report it
            done.errors.append(error)
            failures += 1
            if len(batch) == 1:
                done.refused.append(batch[0].id)
            else:
                batches += batch[len(batch) // 2 :], batch[: len(batch) // 2]
    writing = write_each(rows, Draft.set_vector, pairs, lambda draft, pair: draft.key_of(pair[0].id))
    return done._replace(stored=sum(await caller.step(writing)), gave_up=bool(batches))


async def embed_missing(opened: Opened, found: SearchHit) -> int:
    """Store embeddings for the newest memories that a search has met without. Return their number.

    Refused texts come last, one in each search. If anything fails, the search finds them by their words.
    """
    missing, refused = found.unembedded, found.notes.refusals
    untried = (each for each in missing if each.id not in refused)
    batch = nlargest(EMBED_BATCH_SIZE, untried, key=lambda each: each.updated_us)
    try:
        done = await embed_and_store(opened, batch or [min(missing, key=lambda each: refused[each.id])])
    except (PermissionDeniedError, ClockOffsetError):
        return 0  # this program may only read
    except RaftstateError as error:
        done = Embedded(0, [], [error])
    refused.update(done.refused)
    if done.stored and not batch:  # the refusals may have been an outage, which is over
        refused.clear()
    if done.errors and done.stored < len(missing):
        cause, count = (opened.rows.owner, type(done.errors[-1])), len(missing) - done.stored
        warn_once(
            log,
            cause,
            "%d memories have no embeddings, and are found by their words: %r",
            count,
            done.errors[-1],
        )
    return done.stored


async def check_model(opened: Opened, found: SearchHit, query: bytes | None) -> None:
    """Warn if stored embeddings are of another model. That calls `embed` at most once for an index."""
    is_other, (rows, embed, caller) = found.has_other_lengths, opened
    if embed is not None and found.oldest is not None:
        found.notes.is_compared = True
        text, stored = found.oldest
        try:
            [vector] = await caller.embed(embed, [text])
        except Exception as error:  # noqa: BLE001 - `embed` may raise anything, and the search has its result
            log.warning("the stored embeddings could not be compared with the model: %r", error)
        else:
            is_same = len(vector) == len(stored) and nearest(vector, [stored], 1)[0] >= _SAME_COSINE_MIN
            is_other |= vector != stored and not is_same
            found.notes.misfits_queries = query is not None and len(vector) != len(query)
    if is_other and found.notes.misfits_queries:
        warn_once(
            log,
            rows.owner,
            "`embed` and `embed_query` return different lengths, so a search by meaning misses the memories"
            " of %r. Take both from one model",
            rows.owner,
        )
    elif is_other:
        warn_once(
            log,
            rows.owner,
            "memories of %r have embeddings of another model, so a search by meaning misses them. Call"
            " `reembed()`, or run `raftstate memory reembed`",
            rows.owner,
        )
