"""Takes English filler words out of a query. Among a few short facts, "is" would count as a rare word."""

from __future__ import annotations

import re

from raftstate.models.memory.bm25 import normalized

_FILLERS = re.compile(
    "what|which|who|whom|whose|when|where|why|how|do|does|did|is|are|was|were|be|been|am|has|have|had"
    "|can|could|should|would|will|may|a|an|the|any|some|this|that|these|those|there"
    "|of|in|on|at|to|for|with|by|from|about|as|and|or|if"
    "|i|me|my|you|your|he|him|his|she|her|it|its|we|us|our|they|them|their",
    re.IGNORECASE,
)
_NAMES = ("will", "may")
_TITLES = ("Mr.", "Mrs.", "Ms.", "Dr.", "Prof.")
_BEFORE_NOUNS = ("does", "did", "is", "was", "has", "of", "in", "on", "to", "for", "with", "from", "about")
_WORD = re.compile(r"(\w+)(?:['\u2019](?:s|re|ve|ll|d|m)\b)?", re.IGNORECASE)
_SUBJECT = re.compile(r" +(?:i|you|he|she|it|we|they|there|the|my|your|his|her|our|their)\b", re.IGNORECASE)


def without_fillers(query: str) -> str:
    """Return a query without words such as "is". Those that are written as names stay: "Will" and "IT"."""
    query = normalized("NFC", query)  # a separate accent would split its word
    words = [found[1] for found in _WORD.finditer(query)]
    if len(words) == 1:
        return query
    is_heading = len(words) > 2 and not any(word.islower() for word in words)
    is_shouted = query.isupper() and sum(1 for word in words if _FILLERS.fullmatch(word)) > 1

    def is_name(found: re.Match[str]) -> bool:
        word = found[1]
        before = query[: found.start()].rstrip(" \"'(")
        begins_sentence = before[-1:] in ".!?:\n" and not before.endswith(_TITLES)
        if word.lower() in _NAMES:
            is_last = not _WORD.search(query, found.end())
            may_ask = (begins_sentence or is_heading) and _SUBJECT.match(query, found.end())
            is_noun = word != found[0] or before.rpartition(" ")[2].lower() in _BEFORE_NOUNS
            return is_last or is_noun or not (word.islower() or may_ask)
        if len(word) > 1 and word.isupper():
            return not is_shouted
        return word.istitle() and word != "I" and not begins_sentence and not is_heading

    return _WORD.sub(
        lambda found: "" if _FILLERS.fullmatch(found[1]) and not is_name(found) else found[1], query
    )
