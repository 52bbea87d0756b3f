"""lease: grant, renew, revoke, ttl, list, keep-alive."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Annotated

from raftstate.cli._shared.common import (
    bytes_field,
    hide_warnings_of_losses,
    interrupted_once,
    new_table,
    print_json,
    print_text,
    printable,
)
from raftstate.cli._shared.group import Group
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client import Lease, LeaseStatus

_POLL_S = 0.2
"""How often keep-alive checks that the lease still exists."""

IdArgument = Annotated[int, Argument(min=1, help="The id of the lease.", metavar="ID")]

app = Group("lease", "Manage leases. The keys attached to a lease are deleted when it ends.")


@app.add()
def grant(
    options: ClusterOptions,
    ttl: Annotated[float, Argument(metavar="TTL")],
    id: Annotated[int | None, Option(min=1, show_default="the cluster chooses one")] = None,
) -> None:
    """Create a lease and print its id.

    Args:
        ttl: Time to live in seconds, 1 to 9e9, which is 285 years.
        id: The lease's id.
    """
    with options.client() as client:
        lease = client.lease(ttl, id=id).grant()
    options.report(_ttl_fields(lease), str(lease.id))


@app.add()
def renew(options: ClusterOptions, id: IdArgument) -> None:
    """Restart a lease's time to live."""
    with options.client() as client:
        lease = client.lease(id=id)
        lease.renew()
    options.report(_ttl_fields(lease), f"lease {id} lives for {lease.ttl_s:g} s from now on")


@app.add()
def revoke(options: ClusterOptions, id: IdArgument) -> None:
    """End a lease and delete its keys."""
    with options.client() as client:
        deleted = client.lease(id=id).revoke()
    options.report({"id": str(id), "deleted": deleted}, f"revoked lease {id}, deleted {deleted}")


@app.add()
def ttl(
    options: ClusterOptions,
    id: IdArgument,
    keys: bool = False,
) -> None:
    """Show how much time a lease has left.

    Args:
        keys: Also list the attached keys.
    """
    with options.reader() as client:
        status = client.lease(id=id).time_to_live(keys=keys)
    if options.json:
        named = {"keys": [bytes_field("key", key) for key in status.keys]} if keys else {}
        print_json({**_fields(status), **named})
        return
    print_text(f"lease {id}: {status.remaining_s:.1f} of {status.ttl_s:g} s left, keys: {status.key_count}")
    for key in status.keys:
        print_text(printable(key))


@app.add("list")
def list_(options: ClusterOptions) -> None:
    """List the leases. In a cluster with users, you may see only your own."""
    with options.reader() as client:
        leases = client.leases()
    headings = ("lease", "ttl", "left", "keys")
    table = new_table(*headings, right=headings)
    for each in leases:
        table.add_row(str(each.id), f"{each.ttl_s:g} s", f"{each.remaining_s:.1f} s", str(each.key_count))
    options.report([_fields(each) for each in leases], table)


@app.add("keep-alive")
def keep_alive(options: ClusterOptions, id: IdArgument) -> None:
    """Keep a lease alive until SIGINT or SIGTERM, then let it expire. Exit code 1: the lease has ended."""
    hide_warnings_of_losses()
    with suppress(KeyboardInterrupt), interrupted_once(), options.client() as client:
        lease = client.lease(id=id)
        lease.renew()
        lease.keep_alive()
        options.report(
            _ttl_fields(lease),
            f"keeping lease {id} alive; after an interrupt it lives for {lease.ttl_s:g} s",
        )
        while True:
            lease.check()
            time.sleep(_POLL_S)


def _ttl_fields(lease: Lease) -> dict[str, object]:
    return {"id": str(lease.id), "ttl_s": lease.ttl_s}


def _fields(status: LeaseStatus) -> dict[str, object]:
    return {
        "id": str(status.id),
        "ttl_s": status.ttl_s,
        "remaining_s": status.remaining_s,
        "key_count": status.key_count,
    }
