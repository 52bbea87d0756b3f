"""Takes English filler words out of a query. Among a few short facts, "is" would count as a rare word."""

from __future__ import annotations

import re

_FILLERS = re.compile(
    "what|which|who|whom|whose|when|where|why|how|do|does|did|is|are|was|were|be|been|am|has|have|had"
    "|can|could|should|would|will|may|a|an|the|any|some|this|that|these|those|there"
    "|of|in|on|at|to|for|with|by|from|about|as|and|or|if"
    "|i|me|my|you|your|he|him|his|she|her|it|its|we|us|our|they|them|their",
    re.IGNORECASE,
)
_NAMES = ("will", "may")
_WORD = re.compile(r"(\w+)(?:['\u2019](?:s|re|ve|ll|d|m)\b)?", re.IGNORECASE)
_SUBJECT = re.compile(r" +(?:i|you|he|she|it|we|they|there|the|my|your|his|her|our|their)\b", re.IGNORECASE)


def without_fillers(query: str) -> str:
    """Return a query without words such as "is". Those that are written as names stay: "Will" and "IT"."""
    words = [found[1] for found in _WORD.finditer(query)]
    if len(words) == 1:
        return query
    is_heading = len(words) > 2 and not any(word.islower() for word in words)

    def is_name(found: re.Match[str]) -> bool:
        word = found[1]
        begins_sentence = query[: found.start()].rstrip(" \"'(")[-1:] in ".!?:\n"
        if word.lower() in _NAMES:
            is_last = not _WORD.search(query, found.end())
            may_ask = (begins_sentence or is_heading) and _SUBJECT.match(query, found.end())
            return is_last or word != found[0] or not (word.islower() or may_ask)
        if len(word) > 1 and word.isupper():
            return not query.isupper()
        return word.istitle() and word != "I" and not begins_sentence and not is_heading

    return _WORD.sub(
        lambda found: "" if _FILLERS.fullmatch(found[1]) and not is_name(found) else found[1], query
    )
