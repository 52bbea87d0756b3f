"""Messages, and what is stored of them: all versions. The last one is current; the others are from before the
message was edited or migrated.
"""

from __future__ import annotations

from datetime import datetime
from itertools import pairwise
from typing import Any

import msgspec

from raftstate.models.base.log.append_result import AppendResult
from raftstate.models.base.log.log import LogEntry
from raftstate.models.codec import codec
from raftstate.models.codec.codec import decode_row
from raftstate.models.codec.migrations import Migrations, check_schema


class Edit(msgspec.Struct, frozen=True):
    """An earlier content of a message, the time of the edit, and who made it, if they gave a name."""

    content: Any
    edited_at: datetime
    by: str | None = None


class Message(AppendResult, frozen=True):
    """A message of a conversation.

    Attributes:
        id: unique within the conversation.
        position: 1 for the first message.
        content: plain data.
        created_at: the time on the writer's clock.
        edits: what it said before, oldest first.
        by: who wrote it, if they gave a name.
        answers: the ids of the pending messages that it has answered.
    """

    id: str
    position: int
    content: Any
    created_at: datetime
    edits: tuple[Edit, ...] = ()
    by: str | None = None
    answers: tuple[str, ...] = ()


class Shortened(msgspec.Struct, frozen=True):
    """The whole history as an agent's framework has shortened it, up to the end of a turn.

    Attributes:
        messages: in the framework's format, as JSON.
        replaces: how many parts of the history before the turn it stands for.
        checksum: that of those parts. After an edit they differ, and then this no longer counts.
    """

    messages: str
    replaces: int
    checksum: str


class Native(msgspec.Struct, frozen=True, omit_defaults=True):
    """An agent's turn in its framework's own format, stored with the answer.

    It has instructions and the results of tools, so `Message` leaves it out, and no browser gets it.

    Attributes:
        framework: the framework's name.
        question: the id of the message that has begun the turn.
        messages: all messages of the turn, also that one, as JSON.
        shortened: what later turns begin with, if they ask for it.
        run: the id of the agent's run. Its answer replaces what it has left when it stopped.
    """

    framework: str
    question: str
    messages: str
    shortened: Shortened | None = None
    run: str = ""


class Version(msgspec.Struct, array_like=True, frozen=True, omit_defaults=True):
    """One version of a message's content.

    `at`: a datetime, see `checkpoints.CheckpointRecord`. `schema`: how many migrations the content has been
    through. `by`, `answers`: see `Message`. `native`: only the first version has it.
    """

    at: Any
    content: bytes
    schema: int = 0
    by: str | None = None
    answers: tuple[str, ...] = ()
    native: Native | None = None


def message_of(entry: LogEntry, migrations: Migrations | None = None) -> Message:
    """Return the message that an entry holds. Without migrations, its content is as it was saved."""
    versions = versions_of(entry)
    edits = tuple(Edit(codec.decode(old.content), new.at, new.by) for old, new in pairwise(versions))
    content = codec.decode(versions[-1].content)
    if migrations is not None:
        check_schema(f"message {entry.position}", versions[-1].schema, migrations)
        for migrate in migrations[versions[-1].schema :]:
            content = migrate(content)
    first = versions[0]
    return Message(entry.id, entry.position, content, first.at, edits, first.by, first.answers)


def versions_of(entry: LogEntry) -> list[Version]:
    """Return all versions of a message, oldest first."""
    return decode_row(entry.data, list[Version], f"message {entry.position}")
