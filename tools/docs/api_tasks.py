"""Orders the client's API by task, and chooses the names that most programs need, for api_pages.py."""

from __future__ import annotations

TASKS = {
    "Connecting": "connect connect_async Client Client.close",
    "Reading and writing keys": (
        "Client.put Client.get Client.delete Client.range Client.scan Client.get_many Client.put_many"
        " Client.read_from KeyValue PutResult DeleteResult RangeResult Scan Consistency IfStale SortBy"
    ),
    "Transactions": "Client.txn Txn where Compare Put Get Delete Range TxnResult",
    "Watches and mirrors": "Client.watch Watch WatchEvent EventKind Client.mirror Mirror MirrorSnapshot",
    "Leases and service discovery": (
        "Client.lease Lease Client.leases LeaseStatus Client.register Registration"
    ),
    "Locks, semaphores and elections": (
        "Client.lock Lock Client.semaphore Semaphore Slot Client.election Election Leadership Observer"
    ),
    "Counters, rate limits and typed mappings": (
        "Client.counter Counter Client.rate_limit RateLimit RateLimitResult Client.mapping TypedMapping"
        " TypedMirror"
    ),
    "Working with several models": "Client.together Together Client.upkeep Follower Update ZonedDatetime",
    "History and disk space": "Client.revision_at RevisionAt RevisionTime Client.compact Client.defragment",
    "Encrypting and erasing": (
        "Keyring Client.forget ForgetResult Client.erase Client.erase_progress EraseResult MemberErase"
    ),
    "Managing the cluster": (
        "Client.status Client.members Client.add_member Client.promote_member Client.replace_member"
        " Client.remove_members Client.transfer_leader"
        " NodeStatus PeerProgress MemberList MemberStatus MemberAdded"
    ),
    "Users and roles": (
        "Client.users Client.add_user Client.set_user_roles Client.rotate_token Client.remove_user"
        " Client.set_role Client.remove_role UserList UserStatus RightStatus"
    ),
}
"""The sections of the client's page, each with its names in order. Methods follow their class, except those
of `Client`."""

ESSENTIALS = {
    "Connecting": {
        "connect": "Return a client that threads can share.",
        "connect_async": "Return a client for asyncio, with the same calls.",
        "RaftstateError": "Catch raftstate's errors. If `definite` is false, some work may be done.",
    },
    "Keys": {
        "Client.put": "Store a value. With `ttl=`, the key expires.",
        "Client.get": "Read a key's value and revisions, or None if there is no such key.",
        "Client.range": "Read one page of the keys with a prefix. `scan` reads all pages.",
        "Client.delete": "Delete a key, or all keys with a prefix.",
    },
    "Transactions": {
        "Client.txn": "Read and write several keys atomically, if conditions hold.",
        "where": "State a condition on a key's value, version or revision.",
        "Put": "Write a key in a transaction.",
    },
    "Shared values": {
        "Client.counter": "Add to a number that many programs share.",
        "Client.rate_limit": "Admit so many requests per period, across all programs.",
        "Client.mapping": "Store, update and mirror values of one type.",
        "Client.semaphore": "Let so many programs at a time do something.",
    },
    "Following changes": {
        "Client.watch": "Receive each change of some keys, in order.",
        "Client.mirror": "Keep a live copy of some keys in memory, and read it like a dict.",
    },
    "Coordination": {
        "Client.lease": "Have keys deleted when their program stops renewing them.",
        "Client.register": "Keep a service's key in the store while a block runs.",
        "Client.lock": "Let one program at a time do something, with a fencing token.",
        "Client.election": "Elect a leader among programs, or see who leads.",
    },
    "Jobs and workflows": {
        "job": "Declare a function as a job.",
        "Client.queue": "Add jobs, and look at them.",
        "Client.work": "Run jobs in this process.",
        "Client.workflow": "Store a program's steps and checkpoints, so that it can resume after a crash.",
    },
}
"""The sections of the page of essentials, with the purpose of each name."""
