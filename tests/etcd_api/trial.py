"""One run of one judge. As a program, it runs in the judge's namespaces, and prints each result as JSON."""

from __future__ import annotations

import faulthandler
import importlib
import json
import os
import re
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from tests.etcd_api import shell, tools
from tests.etcd_api.nodes import Nodes, etcd_nodes, raftstate_nodes
from tests.etcd_api.verdict import Outcome, Result
from tests.support.waiting import until

Source = str | Callable[[], str]
"""A shell command, or a function that returns a text."""

_SILENCE_S_MAX = 900
"""A judge that reports nothing for this long hangs."""
_DETAIL_CHARACTERS = 400


class Trial(NamedTuple):
    """A judge's name, and the options of the command line."""

    judge: str
    on_etcd: bool
    match: str
    minutes: float
    jobs: int
    restarts: int

    @property
    def folder(self) -> Path:
        """The judge's working directory, which keeps its logs."""
        return tools.FOLDER / ("etcd" if self.on_etcd else "raftstate") / self.judge

    def nodes(self) -> AbstractContextManager[Nodes]:
        """Run three new nodes of the store that is judged."""
        return (etcd_nodes if self.on_etcd else raftstate_nodes)(3, self.folder / "nodes.log")

    def report(self, test: str, outcome: Outcome, detail: str = "") -> None:
        result = Result(test, outcome, " ".join(detail.split())[:_DETAIL_CHARACTERS])
        print(json.dumps(result) + "\n", end="", flush=True)  # one write, because threads report
        _restart_watchdog()

    def show_progress(self) -> None:
        """Say that the judge doesn't hang, although it has no result yet."""
        _restart_watchdog()

    @contextmanager
    def test(self, name: str) -> Iterator[None]:
        """Report the block as a test, which fails if it raises. The judge goes on in both cases."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - it becomes the test's result
            with (self.folder / "failures.log").open("a") as log:
                print(name, traceback.format_exc(), sep="\n", file=log)
            self.report(name, "failed", str(error) or traceback.format_exc(limit=-1))
        else:
            self.report(name, "passed")

    def shows(self, name: str, source: Source, pattern: str) -> None:
        """Test that a text matches a pattern, once its words are joined by single spaces."""
        with self.test(name):
            text = _read(source)
            assert re.search(pattern, text), f"no {pattern!r} in {text!r}"

    def will_show(self, name: str, source: Source, pattern: str) -> None:
        """Like `shows`, but read the text again until it matches."""
        with self.test(name):
            until(lambda: re.search(pattern, _read(source)), lambda: f"no {pattern!r} in {_read(source)!r}")


def load_judge(name: str) -> ModuleType:
    return importlib.import_module(f"tests.etcd_api.judges.{name.replace('-', '_')}")


def _read(source: Source) -> str:
    return " ".join((source() if callable(source) else shell.output_of(source)).split())


def _restart_watchdog() -> None:
    faulthandler.dump_traceback_later(_SILENCE_S_MAX, exit=True)


def main() -> None:
    # Outside suites dial addresses of their own, and delete all keys there.
    addresses = json.loads(shell.run("ip -json address show up"))
    if [each["ifname"] for each in addresses if each] != ["lo"] or os.getppid() != 1:
        sys.exit("A judge needs its own namespaces; run `python -m tests.etcd_api`.")
    trial = Trial(*json.loads(sys.argv[1]))
    judge = load_judge(trial.judge)
    os.chdir(trial.folder)
    os.environ["HOME"] = str(trial.folder)
    _restart_watchdog()
    judge.run(trial)


if __name__ == "__main__":
    main()
