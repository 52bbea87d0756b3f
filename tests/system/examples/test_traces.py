"""Tests that a job is one trace over several processes, each with the SDK's in-memory exporter."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import pytest

REFUND = Path(__file__).parents[3] / "examples" / "refund.py"
SDK = '''
import json, os
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

class Told(InMemorySpanExporter):
    """Tells the test at once, because the process may be killed."""

    def export(self, spans):
        with open(os.environ["SPANS"], "a") as file:
            file.writelines(json.dumps([s.context.trace_id, os.getpid(), s.name]) + "\\n" for s in spans)
        return super().export(spans)

provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(Told()))
trace.set_tracer_provider(provider)
'''
WITH_CHILDREN = """
import sys, raftstate

def on_start():
    import sdk

def work(job):
    return job.step("count", int)

if __name__ == "__main__":
    on_start()
    with raftstate.connect(sys.argv[1], timeout=60) as store:
        store.queue("q").add()
        store.queue("q").work(work, processes=1, on_start=on_start, until_empty=True)
"""


def traces_of(folder: Path, *command: object) -> list[tuple[int, list[str]]]:
    """Run a program. Return for each trace how many processes it has, and the names of its spans."""
    (folder / "sdk.py").write_text(SDK)
    path = os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))
    environment = os.environ | {"PYTHONPATH": path, "SPANS": str(folder / "spans")}
    subprocess.run([sys.executable, *map(str, command)], env=environment, check=True, capture_output=True)
    traces = defaultdict(list)
    for trace, *span in map(json.loads, (folder / "spans").read_text().splitlines()):
        traces[trace].append(span)
    return [(len({pid for pid, _ in spans}), sorted(name for _, name in spans)) for spans in traces.values()]


@pytest.mark.slow
def test_each_order_of_the_refund_example_is_one_trace(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "import sys\nif any(each.endswith('refund.py') for each in sys.orig_argv):\n    import sdk\n"
    )
    both = [
        "send order",
        "send pack",
        "process pack",
        "wait children",
        "wait message",
        *["step do"] * 2,
    ]
    assert traces_of(tmp_path, REFUND) == [
        (5, sorted([*both, *["process order"] * 4, "signal order", "wait sleep"])),
        (4, sorted([*both, *["process order"] * 3])),
        (4, sorted([*(each for each in both if each != "wait message"), *["process order"] * 3])),
    ]


@pytest.mark.gate
def test_the_child_process_of_a_worker_continues_the_trace(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(WITH_CHILDREN)
    found = traces_of(tmp_path, tmp_path / "program.py", f"embedded:{tmp_path / 'store'}")
    assert found == [(2, ["process q", "send q", "step int"])]
