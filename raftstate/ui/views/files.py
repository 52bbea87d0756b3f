"""Files."""

from __future__ import annotations

import codecs
from typing import Any

import msgspec

from raftstate.errors import NotFoundError
from raftstate.models import FileInfo
from raftstate.models.files.files import FileRecord, Files, info_of
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import Span, span_of
from raftstate.ui.views import lists
from raftstate.ui.views.lists import LIMIT, After, Limit, Name, Owner, Page, Prefix, Since, Until

KEYS = lists.named("file")
_SHOWN_BYTES_MAX = 64 << 10


class File(msgspec.Struct, frozen=True):
    """A file. `text`: its first 64 KiB; null if they are not UTF-8. /api/follow/file sends all of it."""

    info: FileInfo
    text: str | None
    is_whole: bool


async def files(
    visitor: Visitor,
    *,
    prefix: Prefix = "",
    owner: Owner = "",
    since: Since = "",
    until: Until = "",
    after: After = "",
    limit: Limit = LIMIT,
) -> Page[FileInfo]:
    """List files by name."""
    stored = Files(visitor.store, None)
    period = lists.period_of(since, until)

    def shown(head: FileRecord) -> FileInfo | None:
        info = info_of(head)
        fits = info.name.startswith(prefix) and owner in ("", info.owner) and period.has(info.changed_at)
        return info if fits else None

    return await lists.page_of_records(visitor, stored.heads, stored.span(prefix), shown, after, limit)


async def file(visitor: Visitor, *, name: Name) -> File:
    """Show a file's size, its owner, and its start."""
    try:
        head, _ = await Files(visitor.store, None).find(name)
        async with visitor.client.file(name, "rb") as opened:
            start = await opened.read(_SHOWN_BYTES_MAX)
    except FileNotFoundError:
        raise NotFoundError(f"there is no file {name!r:.80}", field="name") from None
    is_whole = len(start) >= head.size
    try:  # the start may end within a character
        text = codecs.getincrementaldecoder("utf-8")().decode(start, final=is_whole)
    except UnicodeDecodeError:
        text = None
    return File(info_of(head), text, is_whole)


def file_keys(visitor: Visitor, arguments: Any) -> list[Span]:
    """Return the key that changes with what `file` shows."""
    return [span_of(Files(visitor.store, None).key(arguments.name))]
