"""Makes report.html: the verdict, a plot of each figure that rises, and the main figures of each part."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from html import escape
from itertools import cycle
from pathlib import Path

from chaos.runner.verdict import WORDS
from chaos.years.census import OBJECTS, RESIDENT_BYTES
from chaos.years.verdict import STORE, PartVerdict, Verdict, count_parts

_SHARED_STYLE = Path(__file__).parents[1] / "live" / "report.css"
_STYLE = """
.plots { display: grid; grid-template-columns: repeat(auto-fill, minmax(9rem, 1fr)); gap: .5rem; }
.plots { margin: .5rem 0; overflow-wrap: anywhere; }
.plots.wide { grid-template-columns: repeat(auto-fill, minmax(17rem, 1fr)); }
.plots figure { margin: 0; padding: .4rem .5rem; background: var(--panel); font-size: .8rem; }
.plots svg { display: block; width: 100%; }
.plots text { fill: var(--quiet); font-size: 14px; }
.plots.wide text { font-size: 9px; }
.plots polyline { fill: none; stroke-width: 2; stroke-linejoin: round; }
.about { margin: .2rem 0; color: var(--quiet); }
"""
_COLOURS = (
    "#0072b2",
    "#e08a00",
    "#009e73",
    "#cc79a7",
    "#56b4e9",
    "#8c6d31",
    "#7b4fa3",
    "#77818f",
    "#d55e00",
    "#a3b800",
)
_RISES_PLOTTED_MAX = 8
_LEFT, _RIGHT, _TOP, _BOTTOM = 54, 190, 10, 86


def render(verdict: Verdict) -> str:
    """Return the page. It needs no network and no script."""
    word = WORDS[verdict.valid]
    title = {
        True: "Nothing grows with time",
        False: "Something grows, or has failed",
        None: "No part could run",
    }
    judged = "counts only" if verdict.counts_only else "counts and bytes"
    skips = [f"SKIPPED {what}: {why}" for what, why in verdict.skipped.items()]
    parts = "".join(map(_section, sorted(verdict.parts, key=lambda part: bool(part.valid))))
    return f"""<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">
<title>raftstate chaos: years</title>
<style>{_SHARED_STYLE.read_text("utf-8")}{_STYLE}</style>
<body class="{word.lower().replace(" ", "-")}">
<p class="verdict"><span>{word}</span> <code>python -m chaos run years</code></p>
<h1>{title[verdict.valid]}</h1>
<p class="about">{count_parts(verdict)} made {verdict.operations:,} operations in {verdict.seconds:.0f} s,
and judged {judged}. Each plot has a point for each round, taken at rest.
A line may rise a little: a gain counts only above a threshold, such as 256 kB of a file in a round.
The keys include the markers of deleted LangGraph threads and workflows, which stay for 30 days.
<a href="verdict.json">verdict.json</a> has the numbers.</p>
{_list(skips)}{parts}
</body></html>
"""


def _list(lines: Iterable[str]) -> str:
    items = "".join(f"<li>{escape(line)}</li>" for line in lines)
    return f'<ul class="reasons">{items}</ul>' if items else ""


def _section(part: PartVerdict) -> str:
    processes = [name for name in part.series if name != STORE]
    colours = dict(zip([STORE, *processes], cycle(_COLOURS)))
    plots = [
        _plot(title, {colours[name]: part.series[name][figure] for name in processes})
        for figure, title in (
            (OBJECTS, "objects"),
            (RESIDENT_BYTES, "memory, bytes"),
            ("open files",) * 2,
            ("threads",) * 2,
        )
        if processes
    ]
    plots += [
        _plot(f"stored {unit}", {colours[STORE]: values}) for unit, values in part.series[STORE].items()
    ]
    rises = [
        _plot(f"{rise.process}: {rise.figure}", {"var(--bad)": rise.values})
        for rise in part.rises[:_RISES_PLOTTED_MAX]
    ]
    legend = " ".join(f'<span style="color: {colour}">●</span> {name}' for name, colour in colours.items())
    left = f" {sum(part.keys_left.values()):,} keys were left a year later." if part.keys_left else ""
    return f"""
<h2>{part.part}: {"level" if part.valid else "not valid"}</h2>
<p class="about">{part.repetitions:,} repetitions, {part.operations:,} operations, {part.failed:,} failures,
{part.seconds:.0f} s.{left} <a href="parts/{part.part}/played.json">All figures.</a> {legend}</p>
{_list(part.reasons)}<div class="plots wide">{"".join(rises)}</div>
<div class="plots">{"".join(plots)}</div>"""


def _plot(title: str, lines: Mapping[str, Sequence[int]]) -> str:
    """Return a plot that begins at 0. `lines`: the values for each colour."""
    rounds = max(map(len, lines.values()))
    if rounds < 2:
        return ""
    top = max(1, *(max(values) for values in lines.values()))
    drawn = ""
    for colour, values in lines.items():
        dx, dy = (_RIGHT - _LEFT) / (rounds - 1), (_BOTTOM - _TOP) / top
        spots = " ".join(f"{_LEFT + at * dx:.1f},{_BOTTOM - each * dy:.1f}" for at, each in enumerate(values))
        numbers = "; ".join(f"{value:,}" for value in values)
        drawn += f'<polyline style="stroke: {colour}" points="{spots}"><title>{numbers}</title></polyline>'
    return f"""<figure><figcaption>{escape(title)}</figcaption>
<svg viewBox="0 0 200 104" role="img" aria-label="{escape(title)}">
<path d="M{_LEFT} {_TOP - 4}V{_BOTTOM}H{_RIGHT}" fill="none" style="stroke: var(--line)"/>{drawn}
<text x="{_LEFT - 4}" y="{_TOP + 4}" text-anchor="end">{_short(top)}</text>
<text x="{_LEFT - 4}" y="{_BOTTOM + 2}" text-anchor="end">0</text>
<text x="{_LEFT}" y="100">round 1</text><text x="{_RIGHT}" y="100" text-anchor="end">{rounds}</text>
</svg></figure>"""


def _short(number: int) -> str:
    for unit, size in (("G", 10**9), ("M", 10**6), ("k", 10**3)):
        if number >= size:
            return f"{number / size:.3g} {unit}"
    return str(number)
