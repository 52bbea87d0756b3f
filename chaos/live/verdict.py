"""Judges a run by what its clients saw."""

from __future__ import annotations

import itertools
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from chaos.checker.check import Budget, check_history
from chaos.checker.search import Outcome
from chaos.history import Operation
from chaos.live.clients import ended_ns, written_value
from chaos.live.etcd.verdict import EtcdVerdict, judge_etcd
from chaos.live.etcd.watches import Change, Received
from chaos.live.freshness import NodeReads, Writes, percentiles
from chaos.live.observer import SILENT, Spell
from chaos.live.overload import Overload
from chaos.live.phases import Phase
from chaos.live.readers import Watched, has_served, was_tried
from chaos.live.scenarios import EARLY_MIN, MINORITY_MIN
from chaos.live.stage import Fault, Installed

EARLY_NS = 400_000_000
"""Writes that begin this soon after a cut count as early."""
CHECK_SECONDS = 120.0
"""Time limit for checking a history, or a third of the run's length if that is more: on a busy machine, half
an hour of history may need more than two minutes.
"""

LOOK_NS = 600_000_000
"""How old a node's reported role may be, since a busy node answers late."""
SERVED_SHARE_MIN = 0.5
"""Share of the plain calls that must succeed under overload. A node may refuse some, but not most."""


class Run(msgspec.Struct, kw_only=True):
    """The results of a run, before they are judged."""

    scenario: str
    seed: int
    nodes: list[str]
    length_ns: int
    faults_by: str
    """The tool that made the faults."""
    operations: list[Operation]
    """Register operations of the load, in the order of their start."""
    counts: list[Operation]
    """Operations of the programs that count."""
    locks: list[Operation]
    """Operations of the programs that work under a lock."""
    unanswered: set[int]
    spells: list[Spell]
    faults: list[Fault]
    fault_counts: dict[str, dict[Installed, int]]
    skipped: dict[str, str]
    """Kind of fault -> why it was skipped."""
    stored: list[int]
    """All values that were ever stored, in order. A client's watch read them after all faults were undone."""
    agree: bool
    """Whether all nodes ended with the same content."""
    overloads: list[Overload] = []
    phases: list[Phase] = []
    reads: list[Operation] = []
    """Bounded reads and reads of mirrors, in the order of their start."""
    watches: list[Watched] = []
    """Empty: the nodes had no readers of their own."""
    etcd_watches: list[Received] = []
    """Empty: no client spoke etcd's API."""
    etcd_changes: list[Change] = []
    """What each of those watches should have got."""


class Fairness(msgspec.Struct):
    """What the other clients got during all overloads of a run."""

    overloads: int
    written: int
    """Acknowledged writes of the bulk writers."""
    locks_lost: int
    """Overloads that cost a living holder its lock."""
    status_calls: int
    """Each is made by a new client."""
    status_answered: int
    """Of these, those that every node answered."""
    plain_calls: int
    """Puts and gets of the clients that know one node."""
    plain_served: int
    """Of these, those that succeeded."""

    def complaints(self) -> list[str]:
        """Return how the bulk writers have harmed the others; empty: they have not."""
        unanswered, failed = self.status_calls - self.status_answered, self.plain_calls - self.plain_served
        harms = {
            f"{self.locks_lost} of {self.overloads} overloads cost a holder its lock": self.locks_lost,
            f"{unanswered} of {self.status_calls} status calls failed under overload": unanswered,
            f"{failed:,} of {self.plain_calls:,} plain calls failed under overload": (
                self.plain_served < SERVED_SHARE_MIN * self.plain_calls
            ),
        }
        return [what for what, is_so in harms.items() if is_so]


class Cut(msgspec.Struct):
    """The result of cutting off a leader once."""

    node: str
    from_ms: float
    to_ms: float
    invoked: int
    """Writes that clients of that node began during the cut."""
    invoked_early: int
    acknowledged: int
    """Of these, acknowledged during the cut. If there are any, two leaders accepted writes at once."""
    acknowledged_later: int
    """Of these, acknowledged after the cut: they began shortly before its end, and waited for a leader."""
    refused: int
    """Of these, definitely not done."""
    unknown: int
    unanswered: int
    """Of the unknown ones, those that the running node did not answer before the client's timeout."""
    refused_ms: float
    """The longest time that a client there waited for an answer."""
    stepped_down_ms: float | None
    """For how much of the cut the node still claimed to lead; None: it made no such claim during the cut."""
    resumed_ms: float | None
    """Time until another node acknowledged a write that began after the cut."""
    others_invoked: int
    """Writes that clients of the other nodes began during the cut."""
    others_acknowledged: int
    """Of these, acknowledged during the cut."""
    rejoined_ms: float | None
    """Time from the end of the cut until the node followed the others' leader, or led them itself."""
    served_ms: float | None
    """Time from the end of the cut until the node acknowledged a write that began after it."""
    applied: int
    """Of the unknown writes, those that the store contained in the end."""


class Verdict(msgspec.Struct, kw_only=True):
    """The fields of verdict.json. Times are in ms from the start of the run."""

    scenario: str
    seed: int
    valid: bool | None
    """None: the run does not show enough to tell."""
    operations: int
    """Operations on registers, counters and locks, including reads. Those of `readers` are not counted."""
    acknowledged: int
    """Acknowledged writes."""
    lost: int
    """Of these, those that the store lacks."""
    duplicated: int
    """How often a value was stored again."""
    violations: int
    """Registers, counters and locks with an illegal history."""
    unknown: int
    """Those that could not be judged in time."""
    equal: bool
    """Whether all nodes ended with the same content."""
    faults: dict[str, dict[Installed, int]]
    leaders: list[dict[str, Any]]
    """Each time that a node took itself for the leader: `node`, `term`, `from_ms`, `to_ms`."""
    unavailable_ms: dict[str, float]
    """For how long clients that know all nodes had no write acknowledged: `p50`, `p99`, `max`."""
    reasons: list[str]
    """Why the run is not valid, or why that is unknown."""
    minority_refused_ms: float | None = None
    """The longest time that a client of a cut-off leader waited for an answer. None if no leader was cut off,
    like the next two fields."""
    majority_resumed_ms: float | None = None
    """The longest time until the others acknowledged a write again."""
    both_acknowledged: int | None = None
    """Writes that leaders acknowledged while they were cut off."""
    cuts: list[Cut] = []
    fairness: Fairness | None = None
    """None: there was no overload. Only the scenario `overload` is judged by it."""
    readers: list[NodeReads] = []
    """The bounded reads, the mirror, the watch and the lag of each node."""
    etcd: EtcdVerdict | None = None
    """None: no client spoke etcd's API."""
    phases: list[Phase] = []
    """The phases of the scenario `disks`, without the skipped ones."""
    skipped: dict[str, str] = {}
    """Kind of fault -> why it was skipped."""


def judge_overloads(run: Run) -> Fairness | None:
    """Return what the other clients got beside the bulk writers; None: there were none."""
    if not run.overloads:
        return None
    during = (each for fault in run.faults if fault.kind == "overload" for each in _begun_during(fault, run))
    plain = [each for each in during if each.node != "all"]
    return Fairness(
        overloads=len(run.overloads),
        written=sum(each.written for each in run.overloads),
        locks_lost=sum(not each.lock_kept for each in run.overloads),
        status_calls=sum(each.status_calls for each in run.overloads),
        status_answered=sum(each.status_answered for each in run.overloads),
        plain_calls=len(plain),
        plain_served=sum(each.outcome == "ok" for each in plain),
    )


def _begun_during(fault: Fault, run: Run) -> list[Operation]:
    return run.operations[_first_from(fault.from_ns, run) : _first_from(_until(fault, run), run)]


def _first_from(at_ns: int, run: Run) -> int:
    return bisect_left(run.operations, at_ns, key=lambda each: each.invoke_ns)


def judge_cut(fault: Fault, run: Run) -> Cut:
    """Return what both sides did while the leader was cut off, and what happened afterwards."""
    begin_ns, end_ns = fault.from_ns, _until(fault, run)
    during = [each for each in _begun_during(fault, run) if each.f == "write" and each.end_ns]
    inside = [each for each in during if each.node == fault.node]
    outside = [each for each in during if each.node != fault.node]
    # A write that was acknowledged only after the cut had a quorum.
    both = [each for each in inside if each.outcome == "ok" and ended_ns(each) < end_ns]
    resumed = [ended_ns(each) for each in outside if each.outcome == "ok"]
    served = (
        ended_ns(each)
        for each in itertools.islice(run.operations, _first_from(end_ns, run), None)
        if each.f == "write" and each.node == fault.node and each.outcome == "ok"
    )
    unknown = [each for each in inside if each.outcome == "info"]
    # A leader rightly outlasts a short cut, so its claim counts only until the heal.
    claims = [
        min(spell.to_ns, end_ns)
        for spell in run.spells
        if (spell.node, spell.role) == (fault.node, "leader")
        and spell.from_ns < end_ns
        and begin_ns <= spell.to_ns
    ]
    values = {written_value(each) for each in unknown}
    pauses = [each for each in run.faults if (each.kind, each.node) == ("pause", fault.node)]
    return Cut(
        node=fault.node,
        from_ms=begin_ns / 1e6,
        to_ms=end_ns / 1e6,
        invoked=len(inside),
        invoked_early=sum(each.invoke_ns < begin_ns + EARLY_NS for each in inside),
        acknowledged=len(both),
        acknowledged_later=sum(each.outcome == "ok" for each in inside) - len(both),
        refused=sum(each.outcome == "fail" for each in inside),
        unknown=len(unknown),
        unanswered=sum(
            each.invoke_order in run.unanswered
            and not any(
                pause.from_ns < ended_ns(each) and each.invoke_ns < _until(pause, run) for pause in pauses
            )
            for each in inside
        ),
        refused_ms=max(((ended_ns(each) - each.invoke_ns) / 1e6 for each in inside), default=0.0),
        stepped_down_ms=_since(begin_ns, max(claims, default=None)),
        resumed_ms=_since(begin_ns, min(resumed, default=None)),
        others_invoked=sum(each.node != "all" for each in outside),
        others_acknowledged=sum(
            each.node != "all" and each.outcome == "ok" and ended_ns(each) < end_ns for each in outside
        ),
        rejoined_ms=_since(end_ns, rejoined_ns(run.spells, fault.node, end_ns)),
        served_ms=_since(end_ns, next(served, None)),
        applied=len(values.intersection(run.stored)),
    )


def rejoined_ns(spells: Sequence[Spell], node: str, healed_ns: int) -> int | None:
    """Return when a node first followed or led in a term at least as new as that of the others' leader."""
    term = max(
        (each.term for each in spells if each.role == "leader" and each.from_ns <= healed_ns), default=0
    )
    starts = (
        max(each.from_ns, healed_ns)
        for each in spells
        if each.node == node
        and each.role in ("follower", "leader")
        and each.term >= term
        and each.to_ns > healed_ns
    )
    return min(starts, default=None)


def _until(fault: Fault, run: Run) -> int:
    return fault.to_ns or run.length_ns


def _since(begin_ns: int, at_ns: int | None) -> float | None:
    return None if at_ns is None else (at_ns - begin_ns) / 1e6


def gaps_ms(operations: Sequence[Operation]) -> dict[str, float]:
    """Return the times in which no client of the cluster got a write acknowledged: p50, p99 and max."""
    writes = [each for each in operations if each.node == "all" and each.f != "read" and each.end_ns]
    if not writes:
        return {"p50": 0.0, "p99": 0.0, "max": 0.0}
    ends = sorted(ended_ns(each) for each in writes if each.outcome == "ok")
    # If nothing is acknowledged at the beginning or the end, the store was unavailable then, too.
    moments = [min(each.invoke_ns for each in writes), *ends, max(map(ended_ns, writes))]
    return percentiles([(after - before) / 1e6 for before, after in itertools.pairwise(moments)])


def count_writes(operations: Iterable[Operation], stored: Iterable[int]) -> tuple[int, int]:
    """Return how many acknowledged writes are missing from the store's history, and how many values appear
    twice.

    `stored`: all values that were ever stored, in order, as a client's watch read them.
    """
    times = Counter(stored)
    lost = sum(
        not times[written_value(each)] for each in operations if each.f != "read" and each.outcome == "ok"
    )
    return lost, sum(number - 1 for number in times.values() if number > 1)


def refused_but_stored(operations: Iterable[Operation], stored: Iterable[int]) -> int:
    """Return how many writes are in the store's history although their clients were told that they failed.

    The checker finds such a write only if somebody has read it.
    """
    refused = {written_value(each) for each in operations if each.f != "read" and each.outcome == "fail"}
    return len(refused.intersection(stored))


def revisions_given_twice(operations: Iterable[Operation]) -> int:
    """Return how many acknowledged writes have the revision of another one."""
    given = [each.revision for each in operations if each.f != "read" and each.revision is not None]
    return len(given) - len(set(given))


def check_keys(operations: Sequence[Operation], model: str, seconds: float) -> tuple[int, int]:
    """Return how many keys have a history that is illegal under the model, and how many could not be
    judged.
    """
    verdict = check_history(operations, model, budget=Budget(seconds=seconds), explain=False)
    return len(verdict.of(Outcome.VIOLATION)), len(verdict.of(Outcome.UNKNOWN))


def judge_readers(run: Run) -> tuple[list[NodeReads], list[str]]:
    """Return what each node's readers saw, and the reasons why that is too little to tell."""
    writes = Writes(run.operations, run.stored)
    nodes = dict.fromkeys(watched.node for watched in run.watches)
    # Other scenarios have cuts that are over before a reader's next turn.
    cuts = run.faults if run.scenario == "split-brain" else []
    unclear = []
    for watched in (each for each in run.watches if each.removed_ns is None):
        node = watched.node
        if not all(
            was_tried(run.reads, _begun_during(cut, run), node, cut.from_ns, _until(cut, run)) for cut in cuts
        ):
            unclear.append(
                f"too few bounded reads or reads of the mirror began at {node} beside writes in a cut"
            )
        if not has_served(run.reads, node, writes.last_acknowledged_ns):
            unclear.append(f"too few bounded reads or reads of the mirror at {node} were current at the end")
        if not watched.values:
            unclear.append(f"the watch at {node} received no event")
    return [writes.judge(node, run.reads, run.watches) for node in nodes], unclear


def judge(run: Run) -> Verdict:
    """Return the verdict on a run."""
    operations = run.operations
    lost, duplicated = count_writes(operations, run.stored)
    seconds = max(CHECK_SECONDS, run.length_ns / 3e9)
    judged = [
        check_keys(operations, "register", seconds),
        check_keys(run.counts, "counter", seconds),
        check_keys(run.locks, "lock", seconds),
    ]
    violations, unjudged = (sum(each) for each in zip(*judged, strict=True))
    cuts = [
        judge_cut(fault, run)
        for fault in run.faults
        if fault.kind == "partition" and fault.node and leads_at(run.spells, fault.node, fault.from_ns)
    ]
    both = sum(cut.acknowledged for cut in cuts)
    twice, refused = revisions_given_twice(operations), refused_but_stored(operations, run.stored)
    bad = {
        f"{lost} acknowledged writes are lost": lost,
        f"{duplicated} values were stored twice": duplicated,
        f"{refused} writes were refused, but stored": refused,
        f"{twice} revisions were given out twice": twice,
        f"{violations} registers, counters or locks have an illegal history": violations,
        f"{both} writes were acknowledged by a leader that was cut off": both,
        "the nodes differ after all faults were undone": not run.agree,
    }
    open_questions = {
        f"{unjudged} keys could not be judged": unjudged,
        "no leader was cut off": run.scenario == "split-brain" and not cuts,
        "the cold values stayed in the page cache": any(phase.stayed_warm for phase in run.phases),
        "no overload could begin": run.scenario == "overload" and not run.overloads,
        "too few writes were begun on the smaller side of the cut": any(
            cut.invoked < MINORITY_MIN or cut.invoked_early < EARLY_MIN for cut in cuts
        )
        and run.scenario == "split-brain",
    }
    found, unclear = ([what for what, is_so in each.items() if is_so] for each in (bad, open_questions))
    readers, unobserved = judge_readers(run)
    found += [complaint for each in readers for complaint in each.complaints()]
    unclear += unobserved
    fairness = judge_overloads(run)
    if fairness is not None and run.scenario == "overload":
        found += fairness.complaints()
    found += [complaint for phase in run.phases for complaint in phase.complaints()]
    found += _failed_changes(run)
    etcd = None
    if run.etcd_watches:
        etcd = judge_etcd(operations, run.locks, run.etcd_watches, run.etcd_changes)
        found += etcd.complaints()
        unclear += etcd.untested()
    verdict = Verdict(
        scenario=run.scenario,
        seed=run.seed,
        valid=False if found else None if unclear else True,
        operations=len(operations) + len(run.counts) + len(run.locks),
        acknowledged=sum(each.outcome == "ok" for each in operations if each.f != "read"),
        lost=lost,
        duplicated=duplicated,
        violations=violations,
        unknown=unjudged,
        equal=run.agree,
        faults=run.fault_counts,
        leaders=[
            {"node": each.node, "term": each.term, "from_ms": each.from_ns / 1e6, "to_ms": each.to_ns / 1e6}
            for each in run.spells
            if each.role == "leader"
        ],
        unavailable_ms=gaps_ms(operations),
        reasons=found + unclear,
        fairness=fairness,
        readers=readers,
        etcd=etcd,
        phases=run.phases,
        skipped=run.skipped,
    )
    if cuts:
        _add_cuts(verdict, cuts)
    return verdict


def _failed_changes(run: Run) -> list[str]:
    """Return the changes of members that failed, in scenarios in which a majority is up for each."""
    kinds = ("new member", "removed member") if run.scenario in ("disks", "rolling-upgrade") else ()
    return [f"a change of members failed: {run.skipped[kind]}" for kind in kinds if kind in run.skipped]


def _add_cuts(verdict: Verdict, cuts: list[Cut]) -> None:
    verdict.cuts = cuts
    verdict.both_acknowledged = sum(cut.acknowledged for cut in cuts)
    verdict.minority_refused_ms = max(cut.refused_ms for cut in cuts)
    resumed = [cut.resumed_ms for cut in cuts]
    verdict.majority_resumed_ms = None if None in resumed else max(each or 0.0 for each in resumed)


def leads_at(spells: Iterable[Spell], node: str, at_ns: int) -> bool:
    """Return whether a node was the leader shortly before a moment, as far as is known.

    A node that has stopped answering still counts as leader, unless another one has taken over.
    """
    said = [spell for spell in spells if spell.role != SILENT and spell.from_ns < at_ns]
    led = [spell for spell in said if spell.role == "leader"]
    claim = max(led, key=lambda spell: (spell.term, spell.from_ns), default=None)
    if claim is None or claim.node != node:
        return False
    is_last_word = all(spell.from_ns <= claim.from_ns for spell in said if spell.node == node)
    return is_last_word or at_ns <= claim.to_ns + LOOK_NS
