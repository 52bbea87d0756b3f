"""Small settings, so that each plateau comes within a round.

No cache is excused for having a limit. The limit is lowered, and the run then shows that it holds.
"""

from __future__ import annotations

import importlib
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

from raftstate.client.batching import pipeline
from raftstate.pb.v1 import session_pb2
from raftstate.server.machine.limits import SESSION_TTL_MS_MIN

KEEP_S = 3
"""How long things are kept."""
RETENTION_S = 3
"""How long history is kept."""
TIMEOUT_S = 60
LOG_MARGIN_ENTRIES = 20
LOG_MARGIN_BYTES = 1 << 20

CACHES = {
    "raftstate._util.logs": {"_SEEN_MAX": 2},
    "raftstate.admin.backup.retention": {"POINTS_LISTED": 2},
    "raftstate.admin.local_ports": {"_RESERVED_MAX": 24},
    "raftstate.client.runtime.plaintext": {"IDLE_S": KEEP_S, "SWEEP_S": 1},
    "raftstate.client.shared.writer": {"KEYS_REMEMBERED_MAX": 4},
    "raftstate.encryption.keys": {"_KNOWN_MAX": 2},
    "raftstate.engines.postgres.joining": {"_UNCONFIRMED_MAX": 9},
    "raftstate.integrations.langgraph.listing": {"_THREADS_KEPT": 8},
    "raftstate.integrations.langgraph.reading": {"_RECENT_BYTES_MAX": 16 << 10},
    "raftstate.integrations.langgraph.task_writes": {"_NAMESPACES_MAX": 8},
    "raftstate.models.base.ownership": {"_OBJECTS_KEPT": 8},
    "raftstate.models.memory.index": {"KEPT_MAX": 8},
    "raftstate.models.queue.run.kept_rows": {"KEEP_S": KEEP_S},
    "raftstate.models.queue.stored.rows": {"_QUEUES_KEPT": 8},
    "raftstate.models.queue.worker.held": {"_TRIED_KEPT": 8},
    "raftstate.models.workflow.recording": {"RUNS_KEPT": 4},
    "raftstate.server.machine.leases": {"DUE_AT_ONCE_MAX": 16},
    "raftstate.server.node.consensus.writes.entries": {"_POSITIONS_KEPT": 8},
    "raftstate.server.node.repair.digests": {"POINTS_MAX": 2, "RECENT_INDEXES": 32},
    "raftstate.server.rpc.budgets.files": {"ENDED_MAX": 4},
    "raftstate.ui.logins": {"_IDLE_S": KEEP_S, "_LOGINS_MAX": 8},
}
"""The limits that no setting changes: for each module, its constants with their small values."""


def shrink_caches(*, only: tuple[str, ...] = ("",)) -> None:
    """Lower the limits in `CACHES`, in this process. `only`: prefixes of modules, for a faster start."""
    for name, constants in CACHES.items():
        if name.startswith(only):
            with suppress(ModuleNotFoundError):  # its extra is not installed, so nothing fills this cache
                vars(importlib.import_module(name)).update(constants)


def shorten_sessions() -> None:
    """Let this process ask for the shortest sessions. By default, they outlive a kill by ten minutes."""
    short = partial(session_pb2.RegisterRequest, ttl_ms=SESSION_TTL_MS_MIN)
    vars(pipeline)["session_pb2"] = SimpleNamespace(**vars(session_pb2) | {"RegisterRequest": short})
