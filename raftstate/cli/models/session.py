"""session: list and end web sessions."""

from __future__ import annotations

from typing import Annotated

from raftstate._util.sync_wrapper import SyncIterator
from raftstate.admin.plural import counted
from raftstate.cli._shared.common import cell, format_time
from raftstate.cli._shared.group import Group
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.errors import InvalidArgumentError, NotFoundError
from raftstate.models.base.filters import time_of
from raftstate.models.web_session.rows import HANDLE_LENGTH, SessionRows, is_token

app = Group("session", "List and end web sessions.")

OwnerOption = Annotated[str | None, Option()]


@app.add("list")
def list_sessions(options: ClusterOptions, owner: OwnerOption = None) -> None:
    """List web sessions by their handles. A handle can't log in. With --json, one object per line.

    Args:
        owner: Show only this owner's sessions.
    """
    headings = "session", "owner", "created (UTC)", "used", "expires"
    with options.listing(*headings) as add_row, options.reader() as client:
        rows = SessionRows(client._async, None)
        for record in SyncIterator(rows.living(owner), client._run):
            times = {
                "created_at": time_of(record.created_ms),
                "used_at": time_of(record.used_ms),
                "expires_at": time_of(record.until_ms),
            }
            fields = {"handle": record.id, "owner": record.owner}
            fields |= {name: time.isoformat() for name, time in times.items()}
            add_row(fields, record.id, cell(record.owner), *map(format_time, times.values()))


@app.add()
def end(
    options: ClusterOptions,
    handle: Annotated[str | None, Argument()] = None,
    owner: OwnerOption = None,
    every: Annotated[bool, Option("--all")] = False,
) -> None:
    """End a web session, those of an owner, or all. No request that is under way can bring them back.

    Args:
        handle: The session, as `raftstate session list` shows it.
        owner: Log this owner out everywhere.
        every: Log everybody out, as after a restore.
    """
    if (handle is not None) + (owner is not None) + every != 1:
        raise InvalidArgumentError(
            "give either the handle of a session, or --owner, or --all", field="handle"
        )
    if handle is not None and not is_token(handle, HANDLE_LENGTH):
        raise InvalidArgumentError(
            f"a handle has {HANDLE_LENGTH} letters and digits: the first of the session's cookie, and what"
            " `raftstate session list` shows",
            field="handle",
        )
    with options.client() as client:
        rows = SessionRows(client._async, None)
        handles = [handle] if handle else [each.id for each in SyncIterator(rows.living(owner), client._run)]
        ended = [each for each in handles if client._run(rows.end(each))]
    if handle and not ended:
        raise NotFoundError(f"there is no session {handle}; `raftstate session list` shows all")
    options.report({"ended": ended}, f"ended {counted(len(ended), 'session')}")
