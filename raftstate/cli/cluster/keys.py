"""keys: encrypt a store, rotate its keys, and forget owners."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Annotated

import click
import msgspec
from click.exceptions import Exit
from rich.text import Text

from raftstate._util.sync_wrapper import SyncIterator
from raftstate.admin.plural import counted
from raftstate.cli._shared.common import (
    JsonOption,
    ProgressPrinter,
    cell,
    new_table,
    print_json,
    print_lines,
    print_table,
    printable,
)
from raftstate.cli._shared.group import Group
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.private import make_stdout_private
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.cli.cluster.erase import members_after_erase
from raftstate.client import Client
from raftstate.client.connection.engine import ETCD, POSTGRES, engine_of
from raftstate.encryption import managing, migration
from raftstate.encryption.client import EncryptingClient
from raftstate.encryption.keyring import Keyring, new_master_key
from raftstate.errors import ConfigError
from raftstate.models.base.arguments import owner_component
from raftstate.models.base.tuples import pack
from raftstate.models.memory.rows import KIND as MEMORY
from raftstate.protocol.escapes import escaped
from raftstate.protocol.sealed import checked_owner

app = Group(
    "keys",
    "Encrypt a store, rotate its keys, and forget owners. The master keys come from RAFTSTATE_KEYS, or from"
    " the file that RAFTSTATE_KEYS_FILE names.",
)


_NEXT_STEP = {
    "announced": "the store has keys, but still writes in clear. Give the master key to all its programs, and"
    " then run `raftstate keys init --move`",
    "moving": "a move to encryption has begun; if it no longer runs, run `raftstate keys init --move` again",
    "encrypted": "the store is encrypted. Keep a copy of the master key: without it, nobody can read the"
    " store or its backups",
}
_REMAINING_COPIES = {
    ETCD: "the etcd until you compact and defragment it",
    POSTGRES: "PostgreSQL in its WAL, its backups and its free pages",
}


@contextmanager
def _with_keys(options: ClusterOptions, *, reads: bool = False) -> Iterator[tuple[Client, EncryptingClient]]:
    Keyring.from_env()  # raises if there are none
    with options.reader() if reads else options.client() as client:
        assert isinstance(client._async, EncryptingClient)
        yield client, client._async


@app.add()
def new(
    name: Annotated[str | None, Argument(show_default="today's date")] = None, json: JsonOption = False
) -> None:
    """Print a new master key, as NAME:TEXT. This needs no store.

    Args:
        name: The key's name, which the store and all messages use for it.
    """
    key = new_master_key(name or f"{datetime.now(UTC):%Y-%m-%d}")
    make_stdout_private()
    if json:
        print_json({"key": key})
    else:
        print_lines(key)


@app.add()
def init(options: ClusterOptions, move: bool = False, wait: bool = False) -> None:
    """Give a store its keys. An empty store is then encrypted.

    A store that already has values stays unencrypted for now, so that you can give the master key to its
    programs one by one. Then --move encrypts all values while the store serves, and erases its history. You
    can repeat both.

    The move keeps leases, locks, fencing tokens and checkpoints' revisions. Programs that follow a
    conversation get its edits again, and a LangGraph run with delta channels may raise ConflictError. The
    `keep` time of a workflow, thread or conversation may start over.

    It waits for running jobs of live workers. It copies an owner's memories in one pass, and starts over if
    they change; a read of them may be incomplete at the moment when the copy takes over. While it runs, lists
    by owner are slower, the web UI's lists may be incomplete, and `forget` is refused.

    In a fork, a summary gets the owner of the last message that it covers. An erased conversation's messages
    get the owner of its forks, or the store's key if their owners differ.

    Args:
        move: Encrypt all values. From then on, programs without the master key are refused.
        wait: With --move, wait until every member has removed the old values from its files.
    """
    with _with_keys(options) as (client, inner):
        phase = client._run(managing.init(inner.encryption))
        if not move:
            options.report({"phase": phase}, _NEXT_STEP[phase])
            return
        print_progress = ProgressPrinter()

        def progress(done: migration.Progress) -> None:
            waiting = f", {done.waiting:,} wait for the next pass" if done.waiting else ""
            print_progress(
                f"pass {done.passes}: {done.read:,} rows read, {done.written:,} written in all{waiting}"
            )

        written, index = client._run(migration.move(inner, progress))
        fields: dict[str, object] = {"phase": "encrypted", "written": written, "index": index}
        text = (
            f"wrote {written:,} rows; {_NEXT_STEP['encrypted']}. Earlier backups still hold values in clear"
        )
        _print_rewrite(options, client, fields, text, index, wait)


@app.add()
def add(options: ClusterOptions, owner: str) -> None:
    """Give OWNER a key now, and print the right that covers the owner's memories.

    Normally a program makes the key at the owner's first write. Use this command if the program's role
    lacks the right to do so.

    Args:
        owner: The owner's name.
    """
    with _with_keys(options) as (client, inner):
        key = client._run(inner.encryption.owner(checked_owner(owner), None))
        right = "rw " + escaped(pack((MEMORY, owner_component(owner, MEMORY, inner))))
    options.report(
        {"id": key.key_id.hex(), "memory_right": right},
        f"{owner!r} has the key {key.key_id.hex()}. The right to the owner's memories: {shlex.quote(right)}",
    )


@app.add()
def rotate(
    options: ClusterOptions,
    to: Annotated[str, Option(metavar="NAME", show_default=False)],
) -> None:
    """Encrypt all keys with another master key, and give each owner a new secret for new values.

    The store keeps serving. All its programs need both master keys before you begin. Afterwards, you can drop
    the old one, once the backup has run again in each location. Other copies of a backup still need it. If
    this is interrupted, repeat it.

    Args:
        to: The new master key. Name the present one to renew only the secrets.
    """
    with _with_keys(options) as (client, inner):
        print_progress = ProgressPrinter()
        count = client._run(
            managing.rotate(inner.encryption, to, lambda done: print_progress(f"{done:,} keys"))
        )
    options.report(
        {"master": to, "keys": count},
        f"master key {to!r} now wraps {counted(count, 'key')}. Keep the old one until"
        " the backup has run in each location, and for as long as you keep other copies of a backup",
    )


@app.add()
def rewrite(options: ClusterOptions, wait: bool = False) -> None:
    """After a rotation, write all values again under the new secrets, and erase the store's history.

    The old secrets then decrypt nothing in the store. They are kept, because earlier backups need them. The
    store keeps serving. If this is interrupted, repeat it.

    Args:
        wait: Wait until every member has removed the old values from its files.
    """
    with _with_keys(options) as (client, inner):
        print_progress = ProgressPrinter()
        written, index = client._run(
            migration.rewrite(inner, lambda done: print_progress(f"{done.written:,} rows written"))
        )
        fields: dict[str, object] = {"written": written, "index": index}
        text = f"wrote {written:,} rows. Earlier backups still hold values under the old secrets"
        _print_rewrite(options, client, fields, text, index, wait)


@app.add("list")
def list_keys(options: ClusterOptions, owner: str | None = None) -> None:
    """List the keys of the store and its owners, and the forgotten ones. With --json, one object per line.

    Args:
        owner: Show only this owner's keys. This also tells whether the owner was forgotten, and when.
    """
    table = new_table("owner", "id", "master key", "secrets", "made or forgotten (UTC)", right=["secrets"])
    with _with_keys(options, reads=True) as (client, inner):
        for key in SyncIterator(managing.listed(inner.encryption, owner), client._run):
            at = datetime.fromtimestamp(key.at_ms / 1_000, UTC)
            if options.json:
                fields = {"id": key.id, "owner": key.owner, "master": key.master, "secrets": key.generations}
                print_json({**fields, "forgotten": key.owner is None, "at": at.isoformat()})
            else:
                name = "(forgotten)" if key.owner is None else printable(key.owner.encode()) or "(the store)"
                table.add_row(
                    Text(name), key.id, cell(key.master), str(key.generations), f"{at:%Y-%m-%d %H:%M:%S}"
                )
        phase = client._run(inner.encryption.phase(None))
    if table.rows:
        print_table(table)
    if phase != "encrypted":
        click.echo(_NEXT_STEP[phase], err=True)


@app.add()
def forget(
    options: ClusterOptions,
    owner: str,
    no_sweep: bool = False,
    wait: bool = False,
    plain: bool = False,
    copies_expire: bool = False,
) -> None:
    """Destroy the key of OWNER, and with it all that was encrypted under it. This can't be undone.

    Nobody can read it from now on. Each member then removes the key from its files, and each backup loses it
    with its next run. Everybody else keeps their history. If this is interrupted, repeat it. An encrypted
    etcd can't forget an owner.

    Args:
        owner: The owner's name.
        no_sweep: Leave the owner's rows to the next upkeep. Deleting them reads the whole store.
        wait: Wait until every member has removed the key from its files, also those that are down.
        plain: On a store without encryption, delete the owner's objects. History and backups keep them. The
            data of agent frameworks have no owner there, so they stay.
        copies_expire: Required on PostgreSQL, whose WAL, backups and free pages keep the key. It confirms
            that you will let those copies expire.
    """
    if not plain:
        try:
            Keyring.from_env()
        except ConfigError as error:
            hint = "If the store is not encrypted, `--plain` deletes the owner's objects"
            raise ConfigError(f"{error}. {hint}", field="keys") from None
    with options.client() as client:
        done = client.forget(owner, sweep=not no_sweep, plain=plain, copies_expire=copies_expire)
        fields = msgspec.to_builtins(done)
        keys = client._async.encryption
        if keys is None or client._run(keys.phase(None)) == "announced":
            options.report(fields, f"deleted {done.rows:,} objects; the history and backups still have them")
            return
        if not done.index:
            options.report(fields, f"{owner!r} never had a key; `raftstate keys list` shows all owners")
            raise Exit(1)
        text = f"{owner!r} is forgotten{'' if done.had_key else ' already'}; deleted {done.rows:,} rows"
        if engine_of(client.endpoints) is POSTGRES:
            options.report(fields, f"{text}. The key stays with {_REMAINING_COPIES[POSTGRES]}")
        else:
            _print_with_members(options, client, fields, text, done.index, wait)


def _print_rewrite(
    options: ClusterOptions, client: Client, fields: dict[str, object], text: str, index: int, wait: bool
) -> None:
    """Print the result of a command that rewrites all values, and say where old values remain."""
    copies = _REMAINING_COPIES.get(engine_of(client.endpoints))
    if copies is None:
        _print_with_members(options, client, fields, text, index, wait)
    else:
        options.report(fields, f"{text}, and so does {copies}")


def _print_with_members(
    options: ClusterOptions, client: Client, fields: dict[str, object], text: str, index: int, wait: bool
) -> None:
    """Print a result, and how far each member is with an erase."""
    if not options.json:
        print_lines(text)
    members = members_after_erase(client, index, wait=wait, json=options.json)
    if options.json:
        print_json({**fields, "members": msgspec.to_builtins(members)})
    elif any(member.state != "done" for member in members):
        print_lines(f"`raftstate erase --progress {index}` shows when their files are clean")
