"""upkeep: delete what has outlived its `keep`."""

from __future__ import annotations

from raftstate.cli._shared.common import new_table
from raftstate.cli._shared.remote import ClusterOptions


def upkeep(options: ClusterOptions) -> None:
    """Delete everything whose `keep` time has run out, and print the counts. Run it from a timer.

    It also fires the timeouts of agents that are due, and migrates old rows. It counts neither. An encrypted
    store needs its master keys.
    """
    with options.client() as client:
        deleted = client.upkeep()
    table = new_table("kind", "deleted", right=["deleted"])
    for kind, count in deleted.items():
        table.add_row(kind, f"{count:,}")
    options.report(deleted, table)
