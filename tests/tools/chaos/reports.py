"""Made-up runs with known times, and a parser for their reports."""

from __future__ import annotations

from html.parser import HTMLParser

from chaos.history import Operation
from chaos.live.observer import Spell
from chaos.live.readers import KINDS, READS_MIN, Watched
from chaos.live.report import render
from chaos.live.stage import Fault
from chaos.live.verdict import Run, judge
from cluster.interface import around

MS = 1_000_000
NODES = ["n1", "n2", "n3"]


def write(value: int, node: str, from_ms: int, took_ms: int, outcome: str = "ok") -> Operation:
    begin_ns = from_ms * MS
    return Operation(
        value,
        "write",
        f"r{value}",
        value,
        begin_ns,
        begin_ns + took_ms * MS,
        outcome,
        node=node,
        invoke_order=value,
    )


def one_cut() -> Run:
    """Return a run in which the leader n1 is cut off from 2 s to 4 s. For 600 ms of these it claims to
    lead."""
    operations = [
        write(1, "n1", 1000, 5),
        write(2, "n1", 2100, 500, "info"),
        write(3, "n1", 2800, 2, "fail"),
        write(4, "n1", 2900, 3, "fail"),
        write(5, "n2", 2100, 700),
        write(6, "n3", 2950, 4),
        write(7, "all", 3500, 4),
        write(8, "n1", 4100, 20),
    ]
    spells = [
        Spell("n1", "leader", 1, 0, 2600 * MS),
        Spell("n1", "pre_candidate", 1, 2610 * MS, 4040 * MS),
        Spell("n1", "follower", 2, 4050 * MS, 6000 * MS),
        Spell("n2", "follower", 1, 0, 2690 * MS),
        Spell("n2", "leader", 2, 2700 * MS, 6000 * MS),
        Spell("n3", "follower", 1, 0, 6000 * MS),
    ]
    return Run(
        scenario="cuts",
        seed=7,
        nodes=NODES,
        length_ns=6000 * MS,
        faults_by="a proxy",
        operations=sorted(operations, key=lambda each: each.invoke_ns),
        unanswered={2},
        spells=spells,
        faults=[Fault("partition", "n1", 2000 * MS, 4000 * MS, around("n1", NODES))],
        counts=[],
        locks=[],
        fault_counts={"partition": {"installed": 1}},
        skipped={},
        stored=[1, 5, 6, 7, 8],
        agree=True,
    )


def page_of(run: Run, command: str = "python -m chaos run cuts --seed 7") -> str:
    return render(run, judge(run), scenario="cut the leader off", command=command, files=["verdict.json"])


class Page(HTMLParser):
    """Parses a page into its visible text, its table rows and its links."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.text = ""
        self.rows: list[list[str]] = []
        self.tags: set[str] = set()
        self.ids: set[str] = set()
        self.links: set[str] = set()
        self._hidden = self._in_cell = False
        self.feed(page)
        self.text = " ".join(self.text.split())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)
        self._hidden = tag in ("style", "title")
        self.text += " "
        if tag == "tr":
            self.rows.append([])
        elif tag in ("td", "th"):
            self.rows[-1].append("")
            self._in_cell = True
        for name, value in attrs:
            if name == "id":
                self.ids.add(value or "")
            if name in ("href", "src", "xlink:href", "action", "data", "srcset", "poster"):
                self.links.add(value or "")

    def handle_endtag(self, tag: str) -> None:
        self._hidden = False
        if tag in ("td", "th"):
            self._in_cell = False

    def handle_data(self, data: str) -> None:
        if not self._hidden:
            self.text += data
            if self._in_cell:
                self.rows[-1][-1] += data


def read(key: str, value: int | None, at_ms: int, bound_ms: int, kind: str, node: str = "n1") -> Operation:
    return Operation(0, "read", key, value, at_ms * MS, (at_ms + 500) * MS, "ok", kind, node, bound_ms * MS)


def read_run() -> Run:
    """Return `one_cut` with readers. Its writes are acknowledged at 1005, 2800, 2954, 3504 and 4120 ms."""
    run = one_cut()
    run.reads = [
        read("r1", 1, at_ms, 50, kind, node)
        for at_ms in (3000, 5000)
        for node in NODES
        for kind in KINDS * READS_MIN
    ]
    cut_off, others = (1000, 4100, 4100, 4100, 4130), (1010, 2810, 2960, 3510, 4130)
    run.watches = [
        Watched(node, None, list(run.stored), [at * MS for at in (cut_off if node == "n1" else others)])
        for node in NODES
    ]
    return run
