"""Combines the scores of a memory by words, by meaning and by its neighbors into one.

The weights were chosen on the first five conversations of `python -m bench recall`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raftstate.models.memory.rows import MemoryRecord

Scores = Mapping[str, float]
"""By the ids of memories."""

_FIXED_WORDS_SHARE = 0.35
_ADAPTIVE_WORDS_SHARE = 0.55
_SPREAD_MIN = 0.05
"""Smaller differences between cosines are mostly noise, and must not be magnified."""
_CONVINCING_SCORE = 4.0
"""A match by words gets the full share from this score on. One word among a few facts scores far less."""

_NEIGHBORS = (-2, -1, 1, 2)
_NEIGHBOR_SHARE = 0.3
_ANSWER_SHARE = 0.8
_QUESTION_MARKS = frozenset("?\uff1f\u061f")


def fixed(cosines: Scores, by_words: Scores) -> dict[str, float]:
    """Return a weighted sum of the cosine, and of the score by words relative to the best one."""
    best = max(by_words.values(), default=1.0)
    share = _FIXED_WORDS_SHARE
    return {id: (1 - share) * cosine + share * by_words.get(id, 0) / best for id, cosine in cosines.items()}


def adaptive(cosines: Scores, by_words: Scores, usual: float) -> dict[str, float]:
    """Do the same with cosines that are scaled: the `usual` one becomes 0, and the best 1. Some models
    keep all cosines between 0.7 and 0.9, and the words would decide alone.
    """
    share = _ADAPTIVE_WORDS_SHARE
    spread = max(_SPREAD_MIN, max(cosines.values(), default=0.0) - usual)
    best = max([_CONVINCING_SCORE, *by_words.values()])
    return {
        id: (1 - share) * (cosine - usual) / spread + share * by_words.get(id, 0) / best
        for id, cosine in cosines.items()
    }


def with_neighbors(
    matches: Scores, cutoff: float, ordered: Sequence[MemoryRecord], *, is_adaptive: bool
) -> dict[str, float]:
    """Raise the scores of the memories that were added just before and after each match.

    They gain a share of the match's *lead*: how far it scores above the cutoff for candidates.

    `is_adaptive`: read them as a dialogue. Each turn gains the best lead around it, because a topic lasts
    for some turns. The same speaker's turns, and the answer to a question, gain more.
    """
    scores = dict(matches)
    topics: dict[str, float] = {}
    for position, record in enumerate(ordered):
        lead = matches.get(record.id, cutoff) - cutoff
        if lead <= 0:
            continue
        shares = dict.fromkeys(_NEIGHBORS, _NEIGHBOR_SHARE)
        if is_adaptive:
            shares |= {-1: 0, 0: 0, 1: 0 if _QUESTION_MARKS.isdisjoint(record.text) else _ANSWER_SHARE}
        for offset, share in shares.items():
            if 0 <= position + offset < len(ordered):
                id = ordered[position + offset].id
                scores[id] = scores.get(id, cutoff) + share * lead
                topics[id] = max(topics.get(id, 0.0), lead)
    return {id: score + topics.get(id, 0.0) for id, score in scores.items()} if is_adaptive else scores
