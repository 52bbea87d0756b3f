"""Writes the report of a run: a single HTML page without external files."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import jinja2

from chaos.live.readers import LAG_MS
from chaos.live.timeline import (
    Answers,
    Timeline,
    describe_fault,
    draw,
    fault_end_ns,
    milliseconds,
    percent,
    scale_height,
    seconds,
    side_name,
)
from chaos.live.verdict import Run, Verdict

STRETCH_NS_MIN, STRETCH_NS_MAX = 2_000_000_000, 10_000_000_000
"""Length of the close-ups, unless a long run would have too many of them."""
STRETCHES = 40
LONG_NS = 60_000_000_000
"""A longer run shows too little without close-ups."""
LEAD_NS = 500_000_000
"""A close-up begins this long before a fault."""
KINDS_MAX = 3
"""How many kinds of faults a sentence names."""

DONE = {
    "cut-off leader": "the leader was cut off",
    "cut-off node": "a node was cut off",
    "partition": "the network was split",
    "bridge": "two nodes were cut off from each other",
    "one-way cut": "links worked one way only",
    "slow links": "links were slowed down",
    "kill": "a node was killed",
    "pause": "a node was paused",
    "lost disk": "a node lost its disk",
    "slow disk": "a disk was slow",
    "hung disk": "a disk hung",
    "cold disk": "values were read from a cold disk",
    "power cut": "the power failed",
    "clock jump": "a clock jumped",
    "upgrade": "a node was upgraded",
    "new member": "a node was added",
    "removed member": "a node was removed",
    "overload": "bulk writers overloaded the cluster",
}
"""Kind of fault -> a sentence."""


class Fact(NamedTuple):
    """A number for the reader. `good`: None if it is neither good nor bad."""

    value: str
    text: str
    good: bool | None = None


class Closeup(NamedTuple):
    """A part of the run, and its faults."""

    title: str
    faults: str
    timeline: Timeline


def render(run: Run, verdict: Verdict, *, scenario: str, command: str, files: Iterable[str]) -> str:
    """Return the page.

    Args:
        run: what was observed.
        verdict: the verdict on the run.
        scenario: its description, in a few words.
        command: repeats the run.
        files: names of the files beside the page.
    """
    answers = Answers(run)
    found = closeups(run, answers)
    is_long = run.length_ns > LONG_NS

    def link_at(at_ns: float) -> str:
        """Return the id of the close-up that contains a moment."""
        return f"t{sum(closeup.timeline.from_ns <= at_ns for closeup in found)}"

    return _template().render(
        run=run,
        verdict=verdict,
        word={True: "Valid", False: "Not valid", None: "Unknown"}[verdict.valid],
        headline=headline(run, verdict),
        facts=facts(verdict),
        checks=checks(run, verdict),
        whole=draw(run, answers, 0, run.length_ns),
        closeups=found,
        shown=next((number for number, each in enumerate(found) if each.faults), 0) if is_long else None,
        link_at=link_at,
        lag_ms=LAG_MS,
        lag_height=round(scale_height(LAG_MS), 1),
        scenario=scenario,
        command=command,
        files=list(files),
    )


@functools.cache
def _template() -> jinja2.Template:
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).parent),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters |= {"ms": milliseconds, "seconds": seconds, "side": side_name, "percent": percent}
    return environment.get_template("report.html")


def headline(run: Run, verdict: Verdict) -> str:
    """Return a sentence with the faults and the result."""
    nothing_lost = f": none of {verdict.acknowledged:,} acknowledged writes was lost"
    if verdict.valid is None:
        came = f"{nothing_lost}, but this is no proof: {verdict.reasons[0]}"
    elif not verdict.valid:
        came = f", and the store broke its promise: {verdict.reasons[0]}"
    elif verdict.cuts:
        came = f"{nothing_lost}, and no cut-off leader acknowledged a new write"
    else:
        came = nothing_lost
    done = _done(run, verdict)
    where = "on both sides" if verdict.cuts else f"to {len(run.nodes)} nodes"
    return f"{done[0].upper()}{done[1:]} while clients wrote {where}{came}."


def _done(run: Run, verdict: Verdict) -> str:
    installed = {kind: counts.get("installed", 0) for kind, counts in verdict.faults.items()}
    leaders = len(verdict.cuts)
    single = sum(fault.kind == "partition" and bool(fault.node) for fault in run.faults)
    times = {"cut-off leader": leaders, "cut-off node": single - leaders, **installed}
    if single:
        times["partition"] -= single
    clauses = [f"{DONE.get(kind, kind)}{_times(number)}" for kind, number in times.items() if number]
    if not clauses:
        return "nothing was done to the cluster"
    if len(clauses) > KINDS_MAX:
        return f"{sum(times.values())} faults of {len(clauses)} kinds hit the cluster"
    return " and ".join(filter(None, [", ".join(clauses[:-1]), clauses[-1]]))


def _times(number: int) -> str:
    return {1: "", 2: " twice"}.get(number, f" {number:,} times")


def facts(verdict: Verdict) -> list[Fact]:
    """Return the few numbers that interest a skeptical reader most."""
    found = [
        Fact(
            f"{verdict.lost:,}",
            f"of {verdict.acknowledged:,} acknowledged writes were lost",
            not verdict.lost,
        )
    ]
    hung = [phase for phase in verdict.phases if phase.limits.named]
    for phase in hung:
        text = f"was a client's longest pause in the phase “{phase.name}”"
        found.append(Fact(milliseconds(max(phase.pauses_ms.values())), text, not phase.stalled))
    if hung:
        named = sum(not phase.is_misnamed for phase in hung)
        return [
            *found,
            Fact(f"{named}", f"of these {len(hung)} hung disks raised an alarm", named == len(hung)),
        ]
    if not verdict.cuts:
        longest = milliseconds(verdict.unavailable_ms["max"])
        return [
            *found,
            Fact(f"{verdict.duplicated:,}", "values were stored twice", not verdict.duplicated),
            Fact(longest, "was the longest time without an acknowledged write"),
        ]
    cuts = verdict.cuts
    inside = sum(cut.acknowledged for cut in cuts)
    return [
        *found,
        Fact(
            f"{inside:,}",
            f"of {sum(cut.invoked for cut in cuts):,} writes to a cut-off leader were acknowledged",
            not inside,
        ),
        Fact(
            f"{sum(cut.others_acknowledged for cut in cuts):,}",
            f"of {sum(cut.others_invoked for cut in cuts):,} writes to the other nodes were, meanwhile",
        ),
        _longest(
            (cut.stepped_down_ms for cut in cuts), "until a cut-off leader stepped down or its cut ended"
        ),
        _longest((cut.resumed_ms for cut in cuts), "until the others acknowledged writes again"),
    ]


def _longest(values_ms: Iterable[float | None], text: str) -> Fact:
    values = list(values_ms)
    known = [value for value in values if value is not None]
    missing = len(values) - len(known)
    but = f" (not known for {missing} of {len(values)} cuts)" if known and missing else ""
    return Fact(milliseconds(max(known, default=None)), f"at most {text}{but}")


def checks(run: Run, verdict: Verdict) -> list[Fact]:
    """Return what was checked, and the results."""
    found = [
        Fact(f"{verdict.lost:,}", "acknowledged writes that the store lacks", not verdict.lost),
        Fact(f"{verdict.duplicated:,}", "values that were stored twice", not verdict.duplicated),
        Fact(
            f"{verdict.violations:,}",
            "registers, counters and locks with an illegal history",
            not verdict.violations,
        ),
        Fact(f"{verdict.unknown:,}", "of them that could not be judged", None if verdict.unknown else True),
    ]
    if verdict.both_acknowledged is not None:
        both = verdict.both_acknowledged
        found.append(Fact(f"{both:,}", "writes that a cut-off leader acknowledged", not both))
    if verdict.readers:
        stale = sum(each.stale for each in verdict.readers)
        wrong = sum(each.wrong_events for each in verdict.readers)
        found += [
            Fact(
                f"{stale:,}", "bounded reads and reads of mirrors that were older than they said", not stale
            ),
            Fact(f"{wrong:,}", "events that a watch missed, repeated or got out of place", not wrong),
        ]
    if verdict.etcd is not None:
        wrong = sum(sum(counts.values()) for counts in verdict.etcd.wrong.values())
        found.append(Fact(f"{wrong:,}", "wrong events, revisions and progress in etcd's watches", not wrong))
        found += [
            Fact(f"{count:,}", f"{what} through etcd's API") for what, count in verdict.etcd.done.items()
        ]
    for phase in verdict.phases:
        if phase.cold is not None:
            text = f"waits of the event loop, while a cold leader read {phase.cold.size_bytes / 1e6:.0f} MB"
            found.append(Fact(f"{phase.cold.loop_waits:,}", text, not phase.blocked_loop))
    if (fair := verdict.fairness) is not None:
        found += [
            Fact(f"{fair.locks_lost:,}", f"of {fair.overloads:,} overloads cost a holder its lock"),
            Fact(f"{fair.status_answered:,}", f"of {fair.status_calls:,} status calls succeeded meanwhile"),
            Fact(f"{fair.plain_served:,}", f"of {fair.plain_calls:,} plain gRPC calls succeeded meanwhile"),
        ]
    return [*found, Fact("yes" if run.agree else "no", "all nodes ended with the same content", run.agree)]


def closeups(run: Run, answers: Answers) -> list[Closeup]:
    """Return the close-ups, most of which begin shortly before a fault. Empty: the run is short enough
    without.
    """
    edges = _stretches(run)
    found = []
    for from_ns, to_ns in itertools.pairwise(edges):
        told = []
        for fault in run.faults:
            if fault.from_ns < to_ns and fault_end_ns(run, fault) >= from_ns:
                labels = {name: describe_fault(fault, name, run.nodes) for name in run.nodes}
                told.append(", ".join(f"{name} {label}" for name, label in labels.items() if label))
        found.append(
            Closeup(
                f"{seconds(from_ns)} to {seconds(to_ns)}",
                "; ".join(told[:KINDS_MAX])
                + (f"; {len(told) - KINDS_MAX} more" if len(told) > KINDS_MAX else ""),
                draw(run, answers, from_ns, to_ns),
            )
        )
    return found if len(found) > 1 else []


def _stretches(run: Run) -> list[int]:
    """Return the starts of the close-ups, and the end of the last one."""
    shortest_ns = max(STRETCH_NS_MIN, run.length_ns // STRETCHES)
    longest_ns = max(STRETCH_NS_MAX, 2 * shortest_ns)
    moments = {at for fault in run.faults for at in (fault.from_ns, fault_end_ns(run, fault))}
    edges = [0]
    for at_ns in [*sorted(at - LEAD_NS for at in moments), run.length_ns]:
        while at_ns - edges[-1] > longest_ns:
            edges.append(edges[-1] + longest_ns)
        if at_ns - edges[-1] >= shortest_ns:
            edges.append(at_ns)
    if edges[-1] != run.length_ns:  # the rest is too short for a close-up of its own
        edges[max(1, len(edges) - 1) :] = [run.length_ns]
    return edges
