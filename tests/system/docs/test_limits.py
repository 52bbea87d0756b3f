"""Checks that the numbers in docs/reference/limits.md agree with the code."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate._util.textfile import FILE_BYTES_MAX
from raftstate.config.disk_floors import SOFT_FLOOR_BYTES_MAX, default_soft_floor_bytes
from raftstate.config.settings import VOTERS_MAX, ClusterConfig, NodeSettings
from raftstate.models.queue.stored.adding import DATA_BYTES_MAX
from raftstate.models.queue.stored.failures import RESULT_BYTES_MAX
from raftstate.models.queue.stored.retention import KEEP_S
from raftstate.models.queue.stored.wait_record import WAITS_MAX
from raftstate.protocol.limits import COMMAND_BYTES_MAX, WHOLE_BYTES_MAX, WHOLE_PAIRS_MAX
from raftstate.server.machine import limits
from raftstate.server.node.members.change_rules import LEARNERS_MAX
from raftstate.server.node.watch.pending import WatchLimits
from raftstate.server.rpc import kv, server
from raftstate.server.rpc.budgets.files import ClientFiles
from tests.system.docs.pages import ROOT


def default(function: Callable[..., object], argument: str) -> Any:
    return inspect.signature(function).parameters[argument].default


def cells_after(row: str) -> str:
    """Return the rest of the row whose first cell is `row`."""
    lines = (ROOT / "docs/reference/limits.md").read_text().splitlines()
    [cells] = [line.removeprefix(f"| {row} | ") for line in lines if line.startswith(f"| {row} | ")]
    return cells


DAY_S = 86_400
HISTORY_S = ClusterConfig.model_fields["history_retention_s"].default
SMALL_DISK_BYTES = 1_000_000_000
SMALL_DISK_SHARE = {5: "a fifth"}.get(SMALL_DISK_BYTES // default_soft_floor_bytes(SMALL_DISK_BYTES))
STATE_MAP_BYTES = NodeSettings.model_fields["state_map_bytes"].default
ANSWERS = f"{limits.ANSWERS_BYTES_MAX >> 20} MiB, {limits.COMMAND_PAIRS_MAX:,} pairs"

# First cell of a row -> the beginning of its second cell.
LIMITS = {
    "history": f"{HISTORY_S / 3_600:g} hour |",
    "ended job, with its id": f"{KEEP_S / DAY_S:g} day;"
    f" {default(raftstate.job, 'keep_dead') / DAY_S:g} days if it is dead",
    "job's data": f"{DATA_BYTES_MAX / 1e6:g} MB",
    "job's result": f"{RESULT_BYTES_MAX / 1e6:g} MB",
    "grace when a worker stops": f"{default(raftstate.Queue.work, 'grace'):g} seconds",
    "job's `timeout=`": f"{default(raftstate.job, 'timeout')} by default".lower(),
    "waits of one job": f"{WAITS_MAX} at once",
    "open files of a node": f"{ClientFiles(1_024).clients_max} clients, if the hard limit is 1,024",
    "free disk space": f"{SOFT_FLOOR_BYTES_MAX / (1 << 30):g} GiB, or {SMALL_DISK_SHARE} of a small disk",
    "key": f"1 to {limits.KEY_BYTES_MAX:,} bytes",
    "value": f"{limits.VALUE_BYTES_MAX >> 20} MiB",
    "file with settings, master keys, a token or certificates": f"{FILE_BYTES_MAX >> 20} MiB",
    "gRPC message": f"{server.RECEIVE_BYTES_MAX >> 20} MiB",
    "transaction": f"{limits.TXN_OPERATIONS_MAX:,} compares and operations, both branches together;"
    f" {COMMAND_BYTES_MAX:,} bytes",
    "pairs that one transaction returns": f"{ANSWERS}; {limits.BATCH_PAIRS_MAX:,} for each batch",
    "previous pairs that one delete returns": ANSWERS,
    "`range` without a limit": f"{WHOLE_BYTES_MAX >> 20} MiB or {WHOLE_PAIRS_MAX:,} pairs",
    "page of a `range` or `scan`": f"{kv.RANGE_BYTES_MAX >> 20} MiB or {kv.RANGE_PAIRS_MAX:,} pairs",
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
    assert cells_after(row).startswith(LIMITS[row])


@pytest.mark.parametrize("argument", ["keep", "keep_dead", "timeout"])
@pytest.mark.parametrize("client", [raftstate.Client, raftstate.AsyncClient])
def test_plain_jobs_have_the_defaults_of_typed_jobs(client: Any, argument: str) -> None:
    assert default(client.queue, argument) == default(raftstate.job, argument)


def test_together_adds_about_as_many_jobs_as_the_page_says(tmp_path: Path) -> None:
    stated = int(re.findall(r"^about (\d+);", cells_after("jobs that one commit of `together` adds"))[0])
    with raftstate.connect(f"sqlite:///{tmp_path}/state.db") as store:
        with pytest.raises(raftstate.InvalidArgumentError, match="compares and operations"):
            store.together(lambda t: [t.queue("mail").add(each) for each in range(stated * 5 // 4)])
        assert list(store.queue("mail").jobs()) == []

        store.together(lambda t: [t.queue("mail").add(each) for each in range(stated)])
        assert len(list(store.queue("mail").jobs(limit=None))) == stated
