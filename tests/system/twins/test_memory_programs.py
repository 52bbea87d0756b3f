"""Random programs on memory, compared with a plain twin.

One client writes, and searches follow at random moments, so that the index has much or little to catch up.
The twin has no index: it scores all memories each time.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field

import pytest

import raftstate
from raftstate.errors import ConflictError, OutOfRangeError
from raftstate.models.base import search
from raftstate.models.memory import index, writes
from tests.models import engines
from tests.models.memory import memories
from tests.models.memory.memories import Clock
from tests.support.etcd_server import needs_etcd
from tests.support.postgres_server import ON_POSTGRES
from tests.support.sqlite_file import ON_SQLITE

clock = memories.clock
shared_url = engines.shared_url

WORDS = ["tea", "dog", "oslo", "jazz", "rain", "milk"]
KINDS = ["fact", "decision"]
KEEP_S, TICK_S = 100, 40


def embed(texts):
    return [[text.lower().count(word) + 1 / (2 + at) for at, word in enumerate(WORDS)] for text in texts]


@dataclass
class Plain:
    kind: str
    versions: list[tuple[str, str | None]]
    """The text and the outcome."""
    times: int = 0
    keeps: bool = False
    until_ms: float = math.inf

    @property
    def text(self) -> str:
        return self.versions[-1][0]

    @property
    def words(self) -> list[str]:
        return " ".join(filter(None, self.versions[-1])).lower().split()


@dataclass
class Twin:
    memories: dict[str, Plain] = field(default_factory=dict)
    """By id, the newest last."""

    def same(self, text: str, kind: str) -> str | None:
        found = (id for id, it in self.memories.items() if (it.text.lower(), it.kind) == (text.lower(), kind))
        return next(found, None)

    def by_words(self, query: str) -> dict[str, float]:
        scores = Counter()
        mean = sum(len(it.words) for it in self.memories.values()) / (len(self.memories) or 1)
        for word in set(query.lower().split()):
            having = {id: it.words for id, it in self.memories.items() if word in it.words}
            rarity = math.log(1 + (len(self.memories) - len(having) + 0.5) / (len(having) + 0.5))
            for id, words in having.items():
                count = words.count(word)
                scores[id] += rarity * count * 2.2 / (count + 1.2 * (0.25 + 0.75 * len(words) / mean))
        return scores

    def by_vector(self, query: str) -> dict[str, float]:
        def cosine(one, other):
            return sum(a * b for a, b in zip(one, other, strict=True)) / math.hypot(*one) / math.hypot(*other)

        return {id: cosine(*embed([query, it.text])) for id, it in self.memories.items()}


class Program:
    def __init__(self, store: raftstate.AsyncClient, clock: Clock, seed: int) -> None:
        self._store, self._clock, self._draw = store, clock, random.Random(seed)
        self.owner, self._twin = f"seed {seed}", Twin()
        self._is_together = False

    async def step(self) -> None:
        changes = [self._add] * 3 + [self._change] * 3 + [self._search] * 2
        action = self._draw.choice([*changes, self._together, self._tick, self._compare])
        await action(self._store)

    def _text(self) -> str:
        text = " ".join(self._draw.choices(WORDS, k=self._draw.randint(1, 3)))
        return self._draw.choice([text, text.upper()])

    def _memory(self, store, **how):
        return store.memory(
            self.owner, embed=self._draw.choice([embed, embed if self._is_together else None]), **how
        )

    def _use(self, plain: Plain) -> None:
        plain.until_ms = self._clock.now_ms + 1_000 * KEEP_S if plain.keeps else math.inf

    def _written(self, id: str) -> None:
        plain = self._twin.memories[id] = self._twin.memories.pop(id)
        self._use(plain)

    async def _add(self, store) -> None:
        kind, keep = self._draw.choice(KINDS), self._draw.choice([None, KEEP_S, KEEP_S, math.inf])
        texts = [self._text() for _ in range(1 if self._is_together else self._draw.choice([1, 1, 1, 30]))]
        for text, added in zip(
            texts, await self._memory(store, keep=keep).add_many(texts, kind=kind), strict=True
        ):
            assert self._twin.same(text, kind) == (None if added.new else added.id)
            plain = self._twin.memories.setdefault(added.id, Plain(kind, [(text, None)]))
            plain.times, plain.keeps = plain.times + 1, plain.keeps if keep is None else keep == KEEP_S
            self._written(added.id)

    async def _change(self, store) -> None:
        if not self._twin.memories:
            return
        id, plain = self._draw.choice([*self._twin.memories.items()])
        found, (text, result) = await self._memory(store).get(id), plain.versions[-1]
        match self._draw.choice(["forget", "update", "outcome"]):
            case "forget":
                assert await found.forget()
                del self._twin.memories[id]
                with pytest.raises(OutOfRangeError):
                    await found.outcome("late")
                return
            case "update" if self._twin.same(text := self._text(), plain.kind) not in (None, id):
                with pytest.raises(ConflictError):
                    await found.update(text)
                return
            case "update":
                await found.update(text)
            case _:
                await found.outcome(result := self._draw.choice(WORDS))
        if (text, result) != plain.versions[-1]:
            plain.versions.append((text, result))
            self._written(id)
        assert [(each.text, each.result) for each in await found.history()] == plain.versions

    async def _search(self, store) -> None:
        query, kind, by_vector = self._text(), self._draw.choice([None, *KINDS]), self._draw.random() < 0.5
        if by_vector and not self._is_together:
            while (await self._bare()) > 100:  # a search embeds no more at once
                await store.memory(self.owner, embed=embed).search("tea", renew=False)
        by_vector = by_vector and not (self._is_together and await self._bare())
        limit, twin = self._draw.randint(1, 3), self._twin
        found = await store.memory(self.owner, embed=embed if by_vector else None).search(
            query, limit, kind=kind
        )
        scores = twin.by_vector(query) if by_vector else twin.by_words(query)
        scores = {id: score for id, score in scores.items() if kind in (None, twin.memories[id].kind)}
        relevances = pytest.approx([each.relevance for each in found], abs=1e-6)
        assert sorted(scores.values(), reverse=True)[:limit] == relevances
        assert [scores[each.id] for each in found] == relevances
        assert len(set(found)) == len(found)
        for each in found:
            assert each.text == twin.memories[each.id].text
            self._use(twin.memories[each.id])

    async def _bare(self) -> int:
        """Return how many memories have no embedding."""
        rows = self._store.memory(self.owner)._rows
        await rows.find_prefix()
        records, vectors = [
            await self._store.range(*rows.span(it), count_only=True) for it in ("record", "vector")
        ]
        return records.count - vectors.count

    async def _together(self, store) -> None:
        before, fails = deepcopy(self._twin), self._draw.random() < 0.4

        async def change(t) -> None:
            for action in (self._add, self._change, self._search):
                await action(t)
            if fails:
                self._twin = before
                raise InterruptedError

        self._is_together = True
        with suppress(InterruptedError):
            await store.together(change)
        self._is_together = False

    async def _tick(self, store) -> None:
        self._clock.now_ms += 1_000 * TICK_S
        self._twin.memories = {
            id: it for id, it in self._twin.memories.items() if it.until_ms > self._clock.now_ms
        }
        if self._draw.random() < 0.3:
            await store.upkeep()
            assert await store.memory(self.owner).count() == len(self._twin.memories)
        if self._draw.random() < 0.3 and not store.endpoints[0].startswith("etcd"):
            await store.compact((await store.put("moves", b"")).revision)

    async def _compare(self, store) -> None:
        kind = self._draw.choice([None, *KINDS])
        assert [
            (it.id, it.text, it.times) for it in await store.memory(self.owner).recent(999, kind=kind)
        ] == [
            (id, it.text, it.times)
            for id, it in reversed(self._twin.memories.items())
            if kind in (None, it.kind)
        ]


LONG = pytest.mark.slow, pytest.mark.processes


@pytest.mark.gate
@pytest.mark.parametrize(
    ("shared_url", "seeds"),
    [
        ("embedded", range(1)),
        pytest.param("embedded", range(1, 4), marks=pytest.mark.slow),
        pytest.param("embedded", range(4, 7), marks=pytest.mark.slow),
        pytest.param("three nodes", range(7, 10), marks=LONG),
        pytest.param("etcd", range(10, 13), marks=[*LONG, needs_etcd]),
        pytest.param("postgres", range(13, 14), marks=ON_POSTGRES),
        pytest.param("sqlite", range(13, 14), marks=ON_SQLITE),
    ],
    indirect=["shared_url"],
    ids=str,
)
async def test_a_memory_does_what_its_twin_does(
    shared_url: str, seeds: range, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writes, "CHANGES_KEPT", 8)
    monkeypatch.setattr(index, "_ON_THE_LOOP_BYTES_MAX", 25_000)
    numpy = search._numpy
    async with raftstate.connect_async(shared_url, timeout=60) as store:
        for seed in seeds:
            monkeypatch.setattr(search, "_numpy", numpy if seed % 2 else lambda: None)
            program = Program(store, clock, seed)
            for _ in range(150):
                await program.step()
            memory = store.memory(program.owner)
            for each in await memory.recent(999):
                await each.forget()
            await store.upkeep()
            assert (await store.range(*memory._rows.span())).kvs == ()
