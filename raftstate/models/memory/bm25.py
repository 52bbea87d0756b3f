"""Splits texts of any language into words, and ranks texts by the words of a query (Okapi BM25).

Case and accents don't count. Chinese, Japanese, Thai and their like have no spaces between words, and Korean
attaches its particles. There, each pair of neighbouring letters counts as a word. Arabic and Hebrew attach
articles and prepositions to the front of a word. With and without these, it counts as two forms of one word.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Iterable, Mapping
from heapq import nlargest
from itertools import accumulate
from math import log
from typing import Literal

_ENGLISH_LETTERS_MAX = 50
"""No English word is longer, and the stemmer's time grows with the square of the length."""
_SYLLABLES = "\u3005\u3400-\u4dbf\u4e00-\u9fff\uac00-\ud7a3\U00020000-\U0003ffff"
"""Han and Hangul. One of these can be a word."""
_UNSPACED = f"{_SYLLABLES}\u0e00-\u0eff\u1000-\u1049\u1780-\u17d3\u3041-\u30fa\u30fc"
"""Also Thai, Lao, Burmese, Khmer and Kana."""
_INDIC = "\u0900-\u0963\u0966-\u0dff"
"""Their vowel signs belong to the word, but Python does not take them for letters."""
_WORD = re.compile(rf"([{_UNSPACED}]+)|((?:[^\W_{_UNSPACED}]|[{_INDIC}])+)")
_ASCII_WORD = re.compile("[a-z0-9]+")
_SYLLABLE = re.compile(f"[{_SYLLABLES}]")
_ACCENTS = re.compile("[\u00ad\u0300-\u036f\u0591-\u05bd\u05c1\u05c2\u0640\u064b-\u065f\u0670]")
"""Also the soft hyphen, and the vowel marks of Hebrew and Arabic."""
_MANY_MARKS = re.compile(r"(?:[^\w\x00-\x7f]|[\uff9e\uff9f]){64}")
_PLAIN_LETTERS = str.maketrans({"ø": "o", "ł": "l", "đ": "d", "\u0131": "i", "æ": "ae", "œ": "oe"})
_ENDING = re.compile("(?<=...)(?:ing|ed|es|e|(?<!s)s)$")
_ATTACHED = re.compile("[وف]?(?:[بكل]?(?:ال)?|لل)|ו?(?:כ?ש)?[בכלמ]?ה?")  # noqa: RUF001 - these are no Latin letters
_ARTICLES = ("ال", "ה")
_ATTACHED_MAX = 4
_STEM_LETTERS = 5
_SIMILAR_WEIGHT = 0.5
_QUESTION_WORDS = frozenset(
    {"what", "which", "who", "whom", "whose", "when", "where", "why", "how", "do", "does", "did"}
)
_QUESTION_WEIGHT = 0.1
"""These words are rare in texts, so they would count much. But they say nothing about a question's topic."""
_SATURATION = 1.2
"""BM25's k1, at its usual value."""
_LENGTH_WEIGHT = 0.75
"""BM25's b, at its usual value."""


def normalized(form: Literal["NFC", "NFKD"], text: str) -> str:
    """Return a text in a normal form of Unicode.

    Python sorts a row of accents in quadratic time, and stops all threads meanwhile: for seconds, if there
    are 20,000. So long rows are broken up with an invisible joiner first, much as Unicode's annex 15 advises.
    """
    return text if text.isascii() else unicodedata.normalize(form, _MANY_MARKS.sub("\\g<0>\u034f", text))


def words_of(text: str) -> list[str]:
    """Return the words of a text, as a search compares them."""
    if text.isascii():
        return _ASCII_WORD.findall(text.lower())
    bare = _ACCENTS.sub("", normalized("NFKD", text).casefold()).translate(_PLAIN_LETTERS)
    words: list[str] = []
    for run, word in _WORD.findall(normalized("NFC", bare)):
        if len(run) > 1:
            words += [run[at : at + 2] for at in range(len(run) - 1)] + _SYLLABLE.findall(run)
        else:
            words.append(run or word)
    return words


def stem_of(word: str) -> str:
    """Return what the forms of a word have in common: its first letters, without an English ending."""
    return _ENDING.sub("", word)[:_STEM_LETTERS] if word.isalpha() else word


def stems_of(word: str) -> set[str]:
    """Return the stems that a word may have. Only a dictionary could tell its language, or whether its first
    letters are attached, so all count.
    """
    if word.isascii() and word.isalpha() and len(word) <= _ENGLISH_LETTERS_MAX:
        from snowballstemmer import stemmer  # it loads thirty languages

        # A new stemmer each time, and without a cache: threads can't share one, and words may be forgotten.
        return {stem_of(word), stemmer("english").stemWord(word)}
    if not "\u05d0" <= word[0] <= "\u064a":
        return {stem_of(word)}
    # After an article, two letters can be a word.
    cuts = (at for at in range(_ATTACHED_MAX + 1) if len(word) - at >= 3 - word[:at].endswith(_ARTICLES))
    return {stem_of(word), *(stem_of(word[at:]) for at in cuts if _ATTACHED.fullmatch(word[:at]))}


class WordIndex:
    """Knows which texts have a word. `texts`: pairs of an id and a text."""

    def __init__(self, texts: Iterable[tuple[str, str]]) -> None:
        self._counts: dict[str, dict[str, int]] = {}
        """For each word, how often each text has it."""
        self._forms: dict[str, set[str]] = {}
        """The words of each stem."""
        self._lengths: dict[str, int] = {}
        self._length = 0
        for id, text in texts:
            self.add(id, text)

    @property
    def size_bytes(self) -> int:
        """Roughly how much memory it takes."""
        return 40 * (self._length + len(self._lengths)) + 600 * len(self._counts)

    def add(self, id: str, text: str) -> None:
        """Add a text under a new id."""
        words = words_of(text)
        self._lengths[id] = len(words)
        self._length += len(words)
        for word in words:
            counts = self._counts.get(word)
            if counts is None:
                self._counts[word] = {id: 1}
                for stem in stems_of(word):
                    self._forms.setdefault(stem, set()).add(word)
            else:
                counts[id] = counts.get(id, 0) + 1

    def remove(self, id: str, text: str) -> None:
        """Remove a text that was added."""
        self._length -= self._lengths.pop(id)
        for word in set(words_of(text)):
            del self._counts[word][id]
            if not self._counts[word]:
                del self._counts[word]
                for stem in stems_of(word):
                    self._forms[stem].remove(word)
                    if not self._forms[stem]:
                        del self._forms[stem]

    def scores(self, query: str, limit: int, admits: Callable[[str], bool] | None = None) -> dict[str, float]:
        """Return scores above 0 for texts that have words of a query. Rare words count most. Another form of
        a word counts half, and an English question word little.

        The result has the `limit` best texts and all that tie with them. It may have others, too. `admits`:
        returns whether the text with an id may be among them.
        """
        scores: dict[str, float] = {}
        lengths = self._lengths
        min_norm = _SATURATION * (1 - _LENGTH_WEIGHT)
        word_norm = _SATURATION * _LENGTH_WEIGHT * len(lengths) / (self._length or 1)
        words = sorted(map(self._weigh_word, dict.fromkeys(words_of(query))), key=lambda each: -each[1])
        weights_left = [*accumulate(weight for _, weight in reversed(words))][::-1]
        for (counts, weight), left in zip(words, weights_left, strict=True):
            ids: Iterable[str] = counts if admits is None else filter(admits, counts)
            # A word adds less than its weight. If the remaining, common words can't lift a further text among
            # the best, then their long lists need not be read.
            if limit <= len(scores) < len(counts) and nlargest(limit, scores.values())[-1] > left:
                ids = scores.keys() & counts.keys()
            for id in ids:
                count = counts[id]
                scores[id] = scores.get(id, 0) + weight * count / (count + min_norm + word_norm * lengths[id])
        return scores

    def _weigh_word(self, word: str) -> tuple[Mapping[str, float], float]:
        """Return how often each text has a word of a query, and the most that the word can add to a score."""
        counts = self._counts_of_forms(word)
        rarity = log(1 + (len(self._lengths) - len(counts) + 0.5) / (len(counts) + 0.5))
        return counts, (_SATURATION + 1) * rarity * (_QUESTION_WEIGHT if word in _QUESTION_WORDS else 1)

    def _counts_of_forms(self, word: str) -> Mapping[str, float]:
        others = {form for stem in stems_of(word) for form in self._forms.get(stem, ())} - {word}
        if not others:
            return self._counts.get(word, {})
        counts: dict[str, float] = dict(self._counts.get(word, {}))
        for form in others:
            for id, count in self._counts[form].items():
                counts[id] = counts.get(id, 0) + _SIMILAR_WEIGHT * count
        return counts
