"""Builds the keys of conversations, for the model and for the tools that read its rows.

    ("conversation", name, ...)                     its log; see `base.log`
    ("conversation pending", name, id)              a message that waits for an answer; see `questions`
    ("conversation notes", name, ...)               unfinished answers, edits and summaries; see `notes`
    ("conversation card", name)                     its index row; see `index`
    ("conversation of", owner, name)                lists an owner's conversations by name
    ("conversation recent", owner, -time, name)     lists them with the newest first

Wherever `name` is an `Element`, it is the result of `component`.
"""

from __future__ import annotations

from raftstate.models.base.arguments import name_component
from raftstate.models.base.tuples import Element, pack, prefix_range

LOG = "conversation"
PENDING = "conversation pending"
NOTES = "conversation notes"
INDEX_ROWS = "conversation card"
OWNED = "conversation of"
RECENT = "conversation recent"
OWN_PREFIXES = (LOG, INDEX_ROWS, PENDING, NOTES)
"""How the keys of a conversation's own rows begin. The other rows only list it."""
NAME_BYTES_MAX = 100
"""In keys, a longer name, owner or id is replaced by its hash. So two of them fit into a key, even if they
consist of zeros, which take two bytes each.
"""


def component(name: str, what: str, field: str = "name") -> Element:
    """Return a name or an id as it appears in the keys of conversations."""
    return name_component(name, what, NAME_BYTES_MAX, field=field)


def head_key(name: Element) -> bytes:
    """Return the key of the head of a conversation's log."""
    return pack((LOG, name, "head"))


def index_key(name: Element) -> bytes:
    """Return the key of a conversation's index row."""
    return pack((INDEX_ROWS, name))


def pending_key(name: Element, id: str) -> bytes:
    """Return the key that marks a message as pending."""
    return pack((PENDING, name, component(id, "message", "id")))


def pending_span(name: Element) -> tuple[bytes, bytes]:
    """Return [start, end) of the keys that mark a conversation's pending messages."""
    return prefix_range((PENDING, name))
