"""The tests that are left out, and those that may fail: by judge and test, each with its reason."""

from __future__ import annotations

TOTALS = {"go": 224, "aetcd": 63, "etcd3gw": 23}
"""The number of tests in the suites that the README counts, including those that are left out.

A whole run fails if it finds another number. The README counts no test that is listed here, although a few of
them pass in most runs, depending on timing.
"""

_TLS = "it changes the certificates inside etcd's server; the judge `security` tests TLS"
_LEARNER = "it adds a learner through etcd's API"
_METRIC = "it reads a metric of etcd's storage"
_ALWAYS_SKIPPED = "etcd always skips it"

LEFT_OUT = {
    "go": {
        "server.TestTLSGRPCAcceptSecureAll": _TLS,
        "server.TestTLSGRPCRejectInsecureClient": _TLS,
        "server.TestTLSGRPCRejectSecureClient": _TLS,
        "server.TestTLSReloadAtomicReplace": _TLS,
        "server.TestTLSReloadCopy": _TLS,
        "server.TestTLSReloadCopyIPOnly": _TLS,
        "server.TestV3LargeRequests": "it needs etcd's setting for the size of a request",
        "server.TestV3LeaseCheckpoint": "it needs etcd's setting for checkpoints of leases",
        "server.TestV3LeaseFailover": "it pauses the transport inside etcd's server",
        "server.TestV3StorageQuotaAPI": "it needs etcd's setting for the quota",
        "server.TestV3TxnTooManyOps": "it needs etcd's setting for the size of a transaction",
        "server.TestV3WatchCancellation": _METRIC,
        "client.TestBalancerSupportLearner": _LEARNER,
        "client.TestConfigurableWatchProgressNotifyInterval": "it needs etcd's setting for that interval",
        "client.TestKVForLearner": _LEARNER,
        "client.TestKVLargeRequests": "it needs etcd's setting for the size of a request",
        "client.TestKVPutError": "it needs etcd's setting for the quota",
        "client.TestLeaseKeepAliveHandleFailure": _ALWAYS_SKIPPED,
        "client.TestTxnReadRetry": _ALWAYS_SKIPPED,
        "client.TestWatchCancelOnServer": _METRIC,
    },
    "aetcd": {"test_get_key_with_serializable": "it stops processes that it finds by name"},
}

_HASH = "hashes of etcd's storage are refused"
_SNAPSHOT = "snapshots in etcd's format are refused"
_USERS = "only `raftstate user` manages users"
_ALARM = "alarms show the real lack of space, so a client can't raise one"
_INTERVAL = "it shortens the interval of progress reports in its own process, where no server runs"
_GO_ON_BOTH = {
    "server.TestWatchWithProgressNotify": _INTERVAL,
    "client.TestWatchWithProgressNotifyNoEvent": _INTERVAL,
    "client.TestLeaseRenewLostQuorum skips": "it skips if two restarts take more than two seconds",
    "client.TestWatchResumeInitRev skips": "it skips if an event comes before it has cut the connection",
}

ON_RAFTSTATE = {
    "go": {
        **_GO_ON_BOTH,
        "server.TestV3TooLargeRequest": "it expects 2 MiB to be refused; our limit is 8 MiB",
        "client.TestTxnError": "it expects etcd's limit of 128 operations; ours is 1,024",
        "server.TestV3LeasePrmote": (
            "a new leader gives a lease 2 s of grace, not a new TTL; this fails if a restart takes longer"
        ),
        "server.TestV3Hash": _HASH,
        "server.TestV3HashKV": _HASH,
        "server.TestV3HashRestart": _HASH,
    },
    "aetcd": {
        "test_auth": _USERS,
        "test_create_alarm_all_members": _ALARM,
        "test_create_alarm_specific_member": _ALARM,
        "test_disarm_alarm": _ALARM,
        "test_list_alarms": _ALARM,
        "test_hash": _HASH,
        "test_snapshot": _SNAPSHOT,
    },
    "etcdctl": {
        "endpoint hashkv": _HASH,
        "snapshot save": _SNAPSHOT,
        "user list": _USERS,
    },
}

ON_ETCD = {
    "go": {
        **_GO_ON_BOTH,
        "client.TestWatchWithProgressNotify": _INTERVAL,
        "client.TestKVPutWithRequireLeader": "it waits 300 ms, which is less than the election timeout here",
    },
    "guarantees": {
        "progress_never_passes_events": "this version reports progress before older events",
        "many_reads_at_once": "on few cores, the reads cause an election",
    },
    "kubernetes": {
        "consistent lists come from the cache": "Kubernetes asks only newer versions for progress"
    },
    "restarts": {
        f"restarts of {kind} leave no failed puts that are stored": "it closes connections with open puts"
        for kind in ("a follower", "the leader")
    },
}
"""For the control, Debian 12's etcd 3.4.23."""
