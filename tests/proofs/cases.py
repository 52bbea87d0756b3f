"""Lists all cases with their tests: `python -m tests.proofs.cases`. The last line says how many cases have a
test.

A case is a way in which a real system has failed, or in which this one could fail. Tests that guard against
it are marked `@pytest.mark.case(N)`. The marks are read from the source, without importing it.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

TITLES: dict[int, str] = {
    # Log and vote
    1: "a vote is durable before it is answered",
    2: "term and vote change in one transaction",
    3: "a single node acknowledges only after its sync",
    4: "a new leader's first entry is durable before the leader counts itself",
    5: "a leader counts its own copy of an entry only after its own sync",
    6: "the log's view in memory is never ahead of the disk when a write failed",
    7: "entries of earlier terms commit only through one of the present term",
    8: "a repeated or reordered append never deletes entries that match",
    9: "a follower commits no further than the last entry that the append verified",
    10: "a follower's match index comes from its acknowledgements, and never moves back",
    11: "a report of a write from an earlier term is ignored",
    12: "a step-down in the middle of an append leaves log and waiting requests consistent",
    13: "a leader that can't read its own log sends nothing; it never skips an entry",
    14: "a follower with a long conflicting tail catches up in few rounds",
    186: "an entry commits only when a quorum has acknowledged it",
    # Membership
    15: "no membership change before an entry of the present term is committed",
    16: "one membership change at a time",
    17: "a configuration counts once it is applied; a truncated one never counted",
    18: "a removed node can't disturb the cluster",
    19: "a node whose disk was wiped can't come back under its old identity",
    20: "a leader can remove itself, and is not counted afterwards",
    21: "a learner far behind is not promoted",
    22: "a change that would lose the quorum is refused, with the reason",
    23: "a membership change under partitions and kills ends in one configuration",
    137: "a removed node halts only when nobody needs its vote any more",
    138: "a change of the voters is answered only when no quorum can forget its commit",
    139: "nodes without a leader tell each other which changes are committed",
    140: "a vote request commits an entry only if the logs match",
    141: "a voter whose disk hangs does not count when a change is checked",
    142: "a leader hands over before its own removal",
    143: "a removal that is half done is never reported as refused",
    144: "the event loop does not wait while the list of members is written",
    # Elections
    24: "a pre-vote with a lower term is answered with the higher term",
    25: "with pre-vote, a leader of an older term learns the newer one",
    26: "a pre-candidate forgets its leader",
    27: "a leader that can send but not receive steps down",
    28: "election timers are reset by valid events only",
    29: "a leadership transfer that does not finish is given up, and writes go on",
    # Reads
    30: "no read index before a commit in the leader's own term",
    31: "a repeated read-index request can't confirm a read that began later",
    32: "a leader that was paused and deposed serves no stale linearizable read",
    33: "lease reads under clock drift, jumps, pauses and transfers",
    34: "a restarted node serves no read before it has caught up to what it acknowledged",
    35: "session reads are monotonic across nodes; a staleness bound holds on a node that is cut off",
    # Clients
    36: "a retried write of a session is applied once, and always gets the first answer",
    37: "if a node dies after it forwarded a write, the outcome is unknown",
    38: "using an evicted client session is an error, and its operations never run again",
    # Snapshots
    39: "no gap between snapshot and log",
    40: "a crash at any step of an install leaves the old or the new state",
    41: "a second snapshot waits while the first one is being installed",
    42: "a corrupt snapshot never replaces good state",
    43: "an older snapshot is ignored",
    44: "client sessions, leases and members are inside the snapshot",
    45: "a snapshot is not sent over and over because the log was cut meanwhile",
    46: "the applied index is written in the same transaction as the applied entries",
    # LMDB and the disk
    47: "every acknowledged write survives a power cut",
    48: "the state comes back exact from its checkpoint and the log",
    49: "no durability flag is weakened",
    50: "a torn or damaged log record is found, repaired from peers and never served",
    51: "a full disk never kills the process and never loses an acknowledged write",
    52: "a full disk refuses writes, and accepts them again once it has space",
    53: "after a failed sync nothing more is acknowledged, even if a later sync succeeds",
    54: "an error at LMDB's meta page stops the node with a clear message",
    55: "a dead reader does not make the file grow for ever",
    56: "a flipped bit is detected, not served, and repaired",
    57: "a long copy or read transaction does not make the file grow without limit",
    58: "running out of reader slots fails the request, not the node",
    59: "a wrong cluster id or data directory is refused",
    60: "data in an unknown format version is refused or migrated",
    # Found by reviewing the design
    61: "an install or a repair never takes back what the node has acknowledged",
    62: "a node with a damaged log neither campaigns nor votes for a node with a shorter log",
    63: "a node applies all committed membership changes before it campaigns",
    64: "the log is cut only up to the last durable checkpoint",
    65: "no answer leaves before its transaction commits; an aborted one is repeated, and answered once",
    66: "every node refuses an invalid or oversized command in the same way",
    67: "a node survives a crash between the switch of the state and the reset of the log",
    68: "a leader whose sync hangs gives up leadership",
    69: "a leader that stalled ends no lease whose renewal waits in its sockets",
    70: "a freshness token is never used twice, even by a restarted node",
    71: "a write that the client has given up is not applied if it arrives late",
    72: "after a snapshot install, a watch continues without a gap or ends as compacted",
    73: "a leader whose digest differs steps down; without a majority no node rebuilds",
    74: "a forked client process can't use its parent's serials",
    75: "an unknown field during a rolling upgrade does not split replicas",
    76: "damage to a tree page is found by the scrub",
    77: "a checkpoint's pages are not used again before the next one is durable",
    78: "a session id from before a reset of the cluster never finds another client's session",
    79: "a full session always accepts its lowest serial",
    80: "a node never forwards a write twice",
    81: "a write has definitely failed only if every copy sent was refused",
    82: "a snapshot passes no damage on to the node that installs it",
    83: "a node that starts with a log that conflicts with its new state resets the log",
    84: "a repair copy older than the start of the log is refused",
    85: "a node acknowledges nothing at or above its first damaged entry",
    86: "a freshness answer from before a clock step or a reset is not used after it",
    # First starts, and lost or unmounted disks
    87: "an empty node joins only if the cluster admits it, or all members found a new one",
    88: "an empty node never founds a second cluster if the others know one",
    89: "a member that joined later and lost its disk does not come back under its old incarnation",
    90: "a cluster of one serves no clients while nodes of another cluster with its id call it",
    91: "with --require-data, a missing data directory is never created",
    92: "a client that finds two clusters at its addresses writes to neither",
    93: "a node that begins alone under the id of a running cluster ends no other node",
    # Models
    94: "two workers never claim the same job",
    95: "a try that was taken over can write nothing to its job",
    96: "racing claims never exceed a queue's limit",
    97: "together runs its function again if something that it has read changes",
    98: "a forget takes a job's data, error, log and steps",
    99: "a job that runs during a forget can't write for its owner afterwards",
    # Buffers and short ways
    100: "a checkpoint contains the rows that waited in memory",
    101: "buffered rows of later or aborted transactions are never seen",
    102: "a reader on another thread gets the buffered rows of the commit that it reads",
    103: "a full state can still take the checkpoint that frees its pages",
    104: "an error while pages are written back counts as a failed sync",
    105: "a transaction that runs without undo can't be refused halfway",
    106: "in overload, writers wait, and the log stays close to the state",
    107: "a sole voter confirms no read before it has applied what is committed",
    108: "a compare of a range sees the writes that are not flushed yet",
    109: "a node reuses the check of a batch only for the very same bytes",
    110: "a worker that has read its next jobs in advance still takes a more urgent one first",
    111: "the short way to read a live value verifies its bytes, too",
    # What a job can rely on
    112: "a step that has returned does not run again, even if its result can't be stored",
    113: "a try ends with its steps: one that runs beside a failing one finishes, and is stored",
    114: "an outage is never an outcome: no handler of a job sees the store's passing errors",
    115: "a replay gets the results and errors of the first run in their order",
    116: "a job's timer does not wait behind its sibling's step",
    117: "a message that was accepted is read, or its loss is told",
    118: "retry() clears the error that a job has died of, unless a step has followed it",
    # Typed jobs
    119: "a replay or a retry adds no event to a job's stream again",
    120: "an event whose commit has lost its answer is in the stream once",
    121: "once a handler has begun a step, no later try gets past the error that it has handled",
    122: "the queues of one worker take turns",
    # Strays, stalls and overload
    123: "a node that began alone serves nobody after the first call, also if the caller has no birth",
    124: "repeated stalls or elections don't keep a dead holder's lease for ever",
    125: "plain calls that share a batch keep their own users' rights, and their own outcomes",
    126: "a small write or a renewal does not wait behind bulk writes",
    127: "a node that is busy with bulk writes goes on accepting gRPC calls",
    # Replays
    128: "a job's outcome reaches its code before the next one is delivered",
    129: "an error that has escaped a function stays stored if a step has followed it on its way out",
    130: "a try that has got less far than an earlier one forgets no error",
    167: "the winner of a race stays the winner when a deploy gives it a new call",
    168: "a new call that would repeat a finished one holds the job",
    169: "a task group lets the handlers of a tidy cancel end",
    170: "a tidy cancel waits for a step that an earlier worker has begun",
    # Faults that jobs have had
    194: "a child keeps its idempotency keys after a restore",
    195: "a step's result outlasts a child process that is killed in an outage",
    196: "a retry in bulk runs no job again that was done since it was listed",
    197: "a job whose function returns because it was stopped is not done",
    198: "a deploy that renames a wait loses no message",
    199: "a retry from a step puts the messages of send_or_add back",
    200: "a cancelled job runs again, or warns, if its timeout or a stop has cut a refund short",
    201: "a job names the finished steps that an error has kept it from undoing",
    202: "a running worker takes over a claim that a restore has brought back",
    203: "a forget takes a job that ran while its store moved to encryption",
    # Less work for each read and write
    131: "a follower's question confirms its read only if it and the leader are a quorum",
    132: "in a joint configuration, they must be a quorum of both halves",
    133: "a follower's question confirms no other read",
    134: "the short way for a batch of puts runs no serial twice",
    135: "a checkpoint contains the changes that waited in memory",
    190: "every view of the state has all answered writes, although their transaction stayed open",
    191: "an aborted write leaves the open transaction as it was",
    192: "a follower shows each etcd write that it has answered",
    193: "a call that was cancelled before its request came is not served",
    # Schedules of the core
    171: "no schedule lets a restarted voter elect a second leader",
    172: "no schedule lets a follower's crash take an acknowledged entry",
    173: "no schedule lets a leader's crash take a committed entry",
    174: "no schedule lets the votes of one election decide another",
    175: "no schedule overwrites a committed entry of an earlier term",
    176: "no schedule lets a minority confirm a read",
    177: "no schedule gets a stale read index from a new leader",
    178: "no schedule lets an election commit an abandoned change",
    179: "no schedule lets former voters elect a leader",
    180: "no schedule elects a node that knows of its removal",
    181: "no schedule lets a snapshot take acknowledged entries",
    # Cold pages
    153: "the event loop leaves reads of cold pages to threads",
    154: "a busy CPU is not taken for a cold disk",
    155: "leases end although a thread applies entries at every tick",
    156: "a watch that meets cold pages misses no change",
    157: "the event loop reads few old entries of a cold log at once",
    158: "the event loop never reads a large value from the disk",
    # Slow disks
    159: "a node leads a term only when its own vote is durable",
    160: "slow disks on all nodes don't prevent a change of the voters",
    161: "a leader is removed although its successor is too slow for a handover",
    162: "a candidate asks for votes only with a durable log",
    163: "a leader keeps its vote if its successor hangs during the handover",
    164: "a slow leader stays if the faster voters may not lead",
    165: "a leader stays if all nodes apply slowly",
    166: "a node that can't apply doesn't win elections against slow nodes",
    145: "an election succeeds although its votes take many timeouts",
    146: "a voter with a slow disk doesn't help to depose the leader that it elects",
    147: "a leader stays if all disks are slow",
    148: "a leader stays if the majority needs its hung disk",
    149: "a leader that can't apply hands over",
    150: "watches leave a node whose disk hangs",
    151: "a long apply on all nodes sends no client away",
    152: "a paused process doesn't blame its disk",
    # Lag
    136: "a real node that is cut off serves no bounded read that is older than it says",
    # Watches
    187: "no event leaves before a read shows it",
    188: "an erased value reaches no watch from the changes that were kept in memory",
    189: "a watch misses no change that was too large to keep in memory",
    # Memory
    182: "a transaction of the state ends when its answers get large",
    183: "an entry whose answers don't fit into memory gets the same digest",
    184: "sessions forget the answers of a transaction that did not commit",
    185: "a watch's news are counted at the size with which they leave",
}
"""A new case gets the next free number, and stands below its topic. No number is used twice."""

CASES = len(TITLES)


def find(root: Path) -> dict[int, list[str]]:
    """Return the tests of each case, as pytest node ids, by the marks in the files below `root`/tests."""
    found: dict[int, list[str]] = {number: [] for number in TITLES}
    for path in sorted((root / "tests").rglob("test_*.py")):
        name = path.relative_to(root).as_posix()
        text = path.read_text("utf-8")
        if "mark.case(" not in text:  # most files have no marks, and parsing is slow
            continue
        for test, marks in marked(ast.parse(text, str(path))):
            for number in sorted(marks):
                found.setdefault(number, []).append(f"{name}::{test}")
    return found


def marked(module: ast.Module) -> Iterator[tuple[str, set[int]]]:
    """Yield the tests of a module, as `name` or `Class::name`, each with the cases of its marks. A mark may
    be on the test, on one of its parameters, on its class, or in the module's `pytestmark`."""
    of_module = {
        number
        for statement in module.body
        if isinstance(statement, ast.Assign)
        and any(isinstance(target, ast.Name) and target.id == "pytestmark" for target in statement.targets)
        for number in _numbers(statement.value)
    }
    yield from _marked_within(module, "", of_module)


def _marked_within(
    scope: ast.Module | ast.ClassDef, prefix: str, marks: set[int]
) -> Iterator[tuple[str, set[int]]]:
    for node in scope.body:
        if isinstance(node, ast.ClassDef) and node.name.startswith("Test"):
            yield from _marked_within(node, f"{prefix}{node.name}::", marks | _of_decorators(node))
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test"):
            yield f"{prefix}{node.name}", marks | _of_decorators(node)


def _of_decorators(node: ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) -> set[int]:
    return {number for decorator in node.decorator_list for number in _numbers(decorator)}


def _numbers(expression: ast.expr) -> Iterator[int]:
    """Yield the N of each `pytest.mark.case(N)` within an expression."""
    for node in ast.walk(expression):
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "pytest.mark.case":
            for argument in node.args:
                if isinstance(argument, ast.Constant) and isinstance(argument.value, int):
                    yield argument.value


def main() -> None:
    """Print the list, as the module's docstring describes."""
    found = find(ROOT)
    for number, title in sorted(TITLES.items()):
        print(f"{number:3}  {title}")
        for test in found[number] or ["(no test)"]:
            print(f"       {test}")
    for number in sorted(found.keys() - TITLES.keys()):
        print(f"there is no case {number}, but these tests are marked with it: {', '.join(found[number])}")
    covered = sum(bool(found[number]) for number in TITLES)
    print(f"{covered} of {CASES} cases have a test")


if __name__ == "__main__":
    main()
