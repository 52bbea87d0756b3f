"""Checks that the numbers in docs/reference/limits.md agree with the code."""

from __future__ import annotations

import pytest

from raftstate._util.textfile import FILE_BYTES_MAX
from raftstate.config.settings import VOTERS_MAX, NodeSettings
from raftstate.protocol.limits import COMMAND_BYTES_MAX
from raftstate.server.machine import limits
from raftstate.server.node.members.change_rules import LEARNERS_MAX
from raftstate.server.node.watch.pending import WatchLimits
from raftstate.server.rpc import kv, server
from raftstate.server.rpc.budgets.files import ClientFiles
from tests.system.docs.pages import ROOT

STATE_MAP_BYTES = NodeSettings.model_fields["state_map_bytes"].default
ANSWERS = f"{limits.ANSWERS_BYTES_MAX >> 20} MiB, {limits.COMMAND_PAIRS_MAX:,} pairs"

# First cell of a row -> the beginning of its second cell.
LIMITS = {
    "key": f"1 to {limits.KEY_BYTES_MAX:,} bytes",
    "value": f"{limits.VALUE_BYTES_MAX >> 20} MiB",
    "file with settings, master keys, a token or certificates": f"{FILE_BYTES_MAX >> 20} MiB",
    "gRPC message": f"{server.RECEIVE_BYTES_MAX >> 20} MiB",
    "transaction": f"{limits.TXN_OPERATIONS_MAX:,} compares and operations, both branches together;"
    f" {COMMAND_BYTES_MAX:,} bytes",
    "pairs that one transaction returns": f"{ANSWERS}; {limits.BATCH_PAIRS_MAX:,} for each batch",
    "previous pairs that one delete returns": ANSWERS,
    "reply to one `range`": f"{kv.RANGE_BYTES_MAX >> 20} MiB or {kv.RANGE_PAIRS_MAX:,} pairs",
    "range in any order but ascending keys": f"{limits.SORT_KEYS_MAX:,} keys",
    "batch": f"{limits.BATCH_COMMANDS_MAX} commands, {limits.BATCH_BYTES_MAX >> 20} MiB",
    "keys that the range deletes of one batch look at": f"{limits.RANGE_DELETE_KEYS_MAX:,}",
    "transactions of one batch": f"{limits.BATCH_OPERATIONS_MAX:,} compares and operations;"
    f" their ranges look at {limits.TXN_READ_KEYS_MAX:,} keys",
    "lease": f"lives {limits.LEASE_TTL_MS_MIN // 1_000} s"
    f" to {limits.LEASE_TTL_MS_MAX // (365 * 86_400_000)} years, holds {limits.LEASE_KEYS_MAX:,} keys",
    "leases": f"{limits.LEASES_MAX:,} ",
    "watches": f"{WatchLimits().watches:,} at one node",
    "client session": f"ends {limits.SESSION_TTL_MS_DEFAULT // 60_000} minutes after",
    "voters": f"1 to {VOTERS_MAX}",
    "learners": f"{LEARNERS_MAX}",
    "state on one node, with its history": f"{STATE_MAP_BYTES >> 30} GiB",
    **{
        f"{each:,}": f"{ClientFiles(each).clients_max:,} | {ClientFiles(each).streams_max:,}"
        for each in (1_024, 8_192, 65_536)
    },
}


@pytest.mark.parametrize("row", LIMITS)
def test_a_limit_agrees_with_the_code(row: str) -> None:
    lines = (ROOT / "docs/reference/limits.md").read_text().splitlines()
    [cell] = [line.removeprefix(f"| {row} | ") for line in lines if line.startswith(f"| {row} | ")]
    assert cell.startswith(LIMITS[row])
