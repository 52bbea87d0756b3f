"""The limits of commands, answers, sessions and leases. All nodes of a cluster must have the same."""

from __future__ import annotations

KEY_BYTES_MAX = 480
"""A milestone's key takes 33 bytes for each 32 bytes of the key, and 8 for the revision. With this limit it
has at most 503 bytes (`layout.milestone_key`); LMDB allows 511.
"""
VALUE_BYTES_MAX = 8 << 20
"""A value passes through the log, the peers and the reply in one piece, and takes time on the event loop each
time.
"""
BATCH_COMMANDS_MAX = 512
"""Applying them takes a few milliseconds of the event loop, less than a heartbeat."""
BATCH_BYTES_MAX = 1 << 20
"""The size of a message of entries. A batch with a single command may be larger."""
BATCH_HEAD_BYTES_MAX = 64 << 10
"""The most bytes that a batch over `BATCH_BYTES_MAX` may have besides its command's value. A full `given_up`
fits in.
"""
RANGE_DELETE_KEYS_MAX = 100_000
"""How many keys the range deletes of a batch may cover together, because all are deleted in one
transaction.
"""
SESSION_WINDOW = 4_096
"""How far a serial may be above its session's floor: eight full batches, more than a client has in flight.
This limits the answers that a session holds in memory.
"""
ANSWERS_BYTES_MAX = 9 << 20
"""Previous pairs of one command. Room for at least one with the largest key and value."""
BATCH_ANSWERS_BYTES_MAX = 8 << 20
"""Previous pairs read for one batch or repeated in its answers. Above this, no further command of the batch
runs. Without a session, its answers have at most this much plus the pairs of one command.
"""
SESSION_BYTES_MAX = 3 << 20
"""Stored answers of one session. Above this, only the serial at the floor runs. A batch can ask for all of
them again: this much, plus the pairs of the command that exceeded it and those of the one at the floor. These
21 MiB must fit into one frame between peers.
"""
PAIR_OVERHEAD_BYTES_MAX = 64
"""The maximum overhead of a pair in an answer, in any encoding: tags, lengths and four numbers."""
SESSION_TTL_MS_DEFAULT = 600_000
"""Ten minutes. A client that was cut off for less can still learn the outcome of its writes."""
SESSION_TTL_MS_MIN = 10_000
"""Long enough for several changes of leader: a session must not end while its client looks for the leader."""
SESSION_TTL_MS_MAX = 86_400_000
"""A day. The sessions of clients that died without closing them must end at some time."""
SESSIONS_MAX = 100_000
"""All sessions are in memory, with a few hundred bytes each plus their answers."""
TXN_OPERATIONS_MAX = 1_024
"""Compares and operations of both branches of one transaction, together."""
BATCH_OPERATIONS_MAX = 16_384
"""Compares and operations of all transactions in one batch. Checking them takes about 50 ms of the event
loop.
"""
TXN_READ_KEYS_MAX = 100_000
"""How many keys the transactions of one batch may read or compare in ranges. For ranges of the past,
everything examined on the way counts.
"""
COMMAND_PAIRS_MAX = 10_000
"""The maximum number of pairs in one command's answer, which is held and encoded in one piece."""
BATCH_PAIRS_MAX = 20_000
"""Pairs read for one batch or repeated in its answers. Once half of them are used up, no further command of
the batch runs, so that one more answer fits.
"""
SORT_KEYS_MAX = 100_000
"""The maximum number of keys in a range that is not sorted by ascending keys, because all of them are
examined.
"""
LEASE_TTL_MS_MIN = 1_000
"""The lease clock ticks once a second, and leases can only expire at a tick."""
LEASE_TTL_MS_MAX = 86_400_000
"""A day, as for sessions."""
LEASES_MAX = 100_000
"""All leases are in memory, with a few hundred bytes each plus their keys."""
LEASE_KEYS_MAX = 100_000
"""All of them are deleted in one transaction when the lease ends."""
