"""demo: runs a real job on three nodes, and kills the leader and then the worker.

The steps: start a cluster, and show what its followers do (demo_store). Start the worker (demo_worker). After
a third of the files, kill the leader with SIGKILL. After two thirds, kill the worker. Restart the dead node
and let a new worker finish. Then compare what is stored with the files, and with all checkpoints that the
workers reported.

On a store that the user names, it kills only the worker, and deletes its workflow at the end.
"""

from __future__ import annotations

import json as jsonlib
import os
import subprocess
import sys
import sysconfig
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from secrets import token_hex
from tempfile import TemporaryDirectory
from typing import Annotated

import msgspec
from click.exceptions import Exit
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Table

from raftstate._connect import connect
from raftstate._util.lifeline import Lifeline
from raftstate.admin.units import size_text
from raftstate.cli._shared.common import console, interrupted_once, print_json
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli.run import demo_worker
from raftstate.cli.run.demo_store import Replication, show_replication
from raftstate.cli.run.demo_worker import Manifest, Report
from raftstate.client import Client
from raftstate.client.connection.url import ENVIRONMENT_VARIABLE, parse_url
from raftstate.config.platforms import require_node_platform
from raftstate.encryption.keyring import KEYS_FILE_VARIABLE, KEYS_VARIABLE
from raftstate.errors import FailedPreconditionError, InvalidArgumentError, RaftstateError
from raftstate.models import Checkpoint
from raftstate.protocol.limits import TIMEOUT_S_DEFAULT
from raftstate.supervisor import LocalCluster

NODES = 3
LEADER_DIES_AT = 1 / 3
WORKER_DIES_AT = 2 / 3
_SHOWN_FAULTS = 10


class Outcome(msgspec.Struct, kw_only=True):
    """The result of the demo, as in --json. Sizes are in bytes and cover all checkpoints.

    `failover_ms`: None with --url. `replication`: None with --url, or if a node did not answer in time.
    """

    path: str
    files: int
    skipped: dict[str, int]
    checkpoints: int
    create_ms: dict[str, float]
    state_bytes: int
    stored_bytes: int
    failover_ms: float | None
    worker_killed_at_files: int
    resumed_at_files: int
    checkpoints_lost: int
    manifests_agree: bool
    faults: list[str]
    seconds: float
    replication: Replication | None = None


def demo(
    path: Annotated[Path | None, Argument(show_default="the Python standard library")] = None,
    json: Annotated[str | None, Option(metavar="FILE|-")] = None,
    url: Annotated[str | None, Option(show_default="three new nodes")] = None,
) -> None:
    """Run a workflow on three nodes, kill the leader and the worker, and check that nothing was lost.

    Before that, it writes through a follower, reads from a follower, and measures the followers' lag.

    Args:
        path: Folder to hash.
        json: Write the result as JSON to this file.
        url: Use this store, such as sqlite:///demo.db, and kill only the worker.
    """
    if url is None:
        require_node_platform("the demo on three nodes", "Give --url sqlite:///demo.db, or a cluster's URL")
    output = console(err=json == "-")
    if json not in (None, "-"):
        _check_writable(Path(json))
    paths = _what_to_hash(path)
    database = os.path.basename(parse_url(url).sqlite) if url else ""
    if database:  # reading a store's files would drop SQLite's locks
        paths += [os.fsencode(database + suffix) for suffix in ("", "-wal", "-shm", "-lock")]
    try:
        with (
            interrupted_once(),
            TemporaryDirectory(prefix="raftstate-demo-") as folder,
            Lifeline() as lifeline,
            ExitStack() as started,
        ):
            demo = _Demo(lifeline, Path(folder, "worker.log"), paths, output)
            if url is None:
                outcome = demo.run_on_nodes(
                    started.enter_context(LocalCluster(Path(folder), nodes=NODES, port=0))
                )
            else:
                outcome = demo.run_on_store(url)
    except KeyboardInterrupt:
        output.print("interrupted; stopped and removed everything")
        raise Exit(130) from None
    _show(output, outcome)
    if json == "-":
        print_json(msgspec.to_builtins(outcome))
    elif json is not None:
        Path(json).write_text(jsonlib.dumps(msgspec.to_builtins(outcome)) + "\n", "utf-8")
    if outcome.faults:
        raise Exit(1)


class _Demo:
    """One run of the demo. Each `run_on` method does all steps, or raises a `RaftstateError`."""

    def __init__(self, lifeline: Lifeline, log: Path, paths: list[bytes], output: Console) -> None:
        self._workflow = demo_worker.WORKFLOW
        self._environment = dict(os.environ)
        """For the workers."""
        self._lifeline = lifeline
        self._log = log
        self._paths = paths
        """The folder to hash, and the names to leave out."""
        self._files = len(demo_worker.list_files(*paths))
        if not self._files:
            raise InvalidArgumentError(f"there is no file below {os.fsdecode(paths[0])}", field="path")
        self._progress = Progress(
            TextColumn("hashing"),
            BarColumn(),
            MofNCompleteColumn(),
            TextColumn("files, {task.fields[checkpoints]} checkpoints"),
            TimeElapsedColumn(),
            console=output,
        )
        self._bar = self._progress.add_task("", total=self._files, checkpoints=0)
        self._done = 0
        self._create_ms: list[float] = []
        self._acknowledged: list[Checkpoint] = []
        """All checkpoints that the workers reported."""

    def run_on_store(self, url: str) -> Outcome:
        """Run on a store that others may use, too."""
        began_s = time.monotonic()
        self._workflow += f"/{token_hex(4)}"
        self._environment[ENVIRONMENT_VARIABLE] = url
        with connect(url, timeout=demo_worker.TIMEOUT_S) as store:
            store.get(self._workflow, timeout=TIMEOUT_S_DEFAULT)  # a wrong URL fails here, and soon
            self._print(f"{', '.join(store.endpoints)} serves")
            try:
                with self._progress:
                    with self._worker() as reports:
                        for _ in reports:
                            if self._done >= WORKER_DIES_AT * self._files:
                                break
                    killed_at = self._report_worker_kill()
                    resumed_at = self._finish()
                return self._check(store, began_s, None, killed_at, resumed_at, [])
            finally:
                store.workflow(self._workflow).delete()

    def run_on_nodes(self, cluster: LocalCluster) -> Outcome:
        """Run on nodes of its own, and kill their leader, too."""
        began_s = time.monotonic()
        self._environment |= {ENVIRONMENT_VARIABLE: cluster.url, KEYS_VARIABLE: "", KEYS_FILE_VARIABLE: ""}
        leader = cluster.wait_for_leader()
        pids = ", ".join(f"{node.name} pid {node.pid}" for node in cluster.nodes)
        self._print(f"three nodes serve ({pids}); {leader} leads")
        try:
            replication = show_replication(cluster, leader, self._print)
        except RaftstateError as error:  # as at an election on a busy machine; the workflow survives those
            self._print(f"could not show the followers: {error}")
            replication = None
        with self._progress:
            leader, failover_ms = self._work_without_leader(cluster)
            killed_at = self._report_worker_kill()
            # Don't restart it earlier: the worker might finish while the node starts.
            cluster.restart(leader)
            self._print(f"started {leader} again")
            resumed_at = self._finish()
        deaths = [f"{death.name} ended unexpectedly: {death.cause}" for death in cluster.deaths()]
        with connect(cluster.url, timeout=demo_worker.TIMEOUT_S, keys=False) as store:
            outcome = self._check(store, began_s, failover_ms, killed_at, resumed_at, deaths)
        outcome.replication = replication
        return outcome

    def _report_worker_kill(self) -> int:
        self._print(f"killed the worker with SIGKILL, {self._done:,} files into the job")
        return self._done

    def _finish(self) -> int:
        """Let a new worker finish the job. Return how many files it found done."""
        with self._worker() as reports:
            resumed_at = next(reports).done
            self._print(f"a new worker resumed at {resumed_at:,} files")
            for _ in reports:
                pass
        return resumed_at

    def _work_without_leader(self, cluster: LocalCluster) -> tuple[str, float]:
        """Run a worker until two thirds of the job are done, and kill the leader after one third. Return the
        leader, and how many ms later the next checkpoint was acknowledged.
        """
        leader = ""
        killed_s = 0.0
        failover_ms = 0.0
        with self._worker() as reports:
            for report in reports:
                if not leader and self._done >= LEADER_DIES_AT * self._files:
                    leader = cluster.wait_for_leader()
                    pid = cluster.node(leader).pid
                    killed_s = time.monotonic()
                    cluster.kill(leader)
                    self._print(f"killed the leader, {leader} (pid {pid}), with SIGKILL")
                elif leader and not failover_ms and report.began_s > killed_s:
                    # Its write began after the kill: the old leader may have answered an earlier one.
                    failover_ms = self._report_failover(killed_s, report.ended_s)
                if failover_ms and self._done >= WORKER_DIES_AT * self._files:
                    break
        if not failover_ms:  # there were so few files that the worker has finished already
            cluster.wait_for_leader()
            failover_ms = self._report_failover(killed_s, time.monotonic())
        return leader, failover_ms

    def _report_failover(self, killed_s: float, served_s: float) -> float:
        failover_ms = (served_s - killed_s) * 1e3
        self._print(f"the cluster served again {failover_ms:,.0f} ms after the kill")
        return failover_ms

    @contextmanager
    def _worker(self) -> Iterator[Iterator[Report]]:
        """Start a worker, and yield its reports. It is killed at the end of the block."""
        options = [self._workflow, str(self._lifeline.child_fd), *map(os.fsdecode, self._paths)]
        with (
            self._log.open("ab") as errors,
            subprocess.Popen(
                [sys.executable, "-m", "raftstate.cli.run.demo_worker", *options],
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                pass_fds=() if sys.platform == "win32" else (self._lifeline.child_fd,),
                start_new_session=True,
            ) as process,
        ):
            try:
                yield self._read_reports(process)
            finally:
                process.kill()
            for line in process.stdout or ():  # the worker may have been ahead; check these checkpoints, too
                self._note_report(line)

    def _read_reports(self, worker: subprocess.Popen[bytes]) -> Iterator[Report]:
        """Yield a worker's reports, and note them. Raises FailedPreconditionError if it fails."""
        yield from map(self._note_report, worker.stdout or ())
        if status := worker.wait():
            output = self._log.read_text("utf-8", errors="replace").strip()
            raise FailedPreconditionError(f"the worker ended with exit code {status}: {output}")

    def _note_report(self, line: bytes) -> Report:
        report = msgspec.json.decode(line, type=Report)
        self._done = report.done
        if report.checkpoint is not None:
            self._acknowledged.append(report.checkpoint)
            self._create_ms.append((report.ended_s - report.began_s) * 1e3)
        self._progress.update(self._bar, completed=self._done, checkpoints=len(self._acknowledged))
        return report

    def _check(
        self,
        store: Client,
        began_s: float,
        failover_ms: float | None,
        killed_at: int,
        resumed_at: int,
        deaths: list[str],
    ) -> Outcome:
        self._print("comparing with a fresh hash of all files, and with what the workers reported")
        workflow = store.workflow(self._workflow)
        restored = workflow.restore()
        stored = workflow.list(limit=len(self._acknowledged) + 100)
        damaged = {each.id: each.reason for each in workflow.verify()}
        lost = [
            f"checkpoint {each.id} was acknowledged, and {damaged.get(each.id, 'is not there any more')}"
            for each in self._acknowledged
            if each not in stored or each.id in damaged
        ]
        manifest: Manifest = restored.state if restored is not None else {}
        wrong = _differences(manifest, *self._paths)
        create_ms = sorted(self._create_ms)
        skipped = Counter(found for found in manifest.values() if isinstance(found, str))
        return Outcome(
            path=os.fsdecode(self._paths[0]),
            files=len(manifest) - skipped.total(),
            skipped=dict(skipped),
            checkpoints=len(self._acknowledged),
            create_ms={"p50": _percentile(create_ms, 0.5), "p99": _percentile(create_ms, 0.99)},
            state_bytes=sum(checkpoint.size for checkpoint in stored),
            stored_bytes=sum(checkpoint.stored_bytes for checkpoint in stored),
            failover_ms=failover_ms,
            worker_killed_at_files=killed_at,
            resumed_at_files=resumed_at,
            checkpoints_lost=len(lost),
            manifests_agree=not wrong,
            faults=lost + wrong + deaths,
            seconds=time.monotonic() - began_s,
        )

    def _print(self, what: str) -> None:
        self._progress.console.print(what, markup=False)


def _differences(manifest: Manifest, root: bytes, *left_out: bytes) -> list[str]:
    """Hash all files again. Return a line for each file whose hash differs from the manifest."""
    paths = demo_worker.list_files(root, *left_out)
    fresh = {path: demo_worker.hash_file(os.path.join(root, path)) for path in paths}
    return [
        f"{os.fsdecode(path)!r} has changed, or differs in the manifest"
        for path in sorted(manifest.keys() | fresh.keys())
        if manifest.get(path) != fresh.get(path)
    ]


def _check_writable(file: Path) -> None:
    """Check before all the work that the result can be written there. Raises InvalidArgumentError."""
    folder = file.absolute().parent
    if file.is_dir():
        fault = "it is a folder; give the name of a file in it"
    elif not folder.is_dir():
        fault = f"there is no folder {folder}"
    elif not os.access(file if file.exists() else folder, os.W_OK):
        fault = "it is not writable; give a file that is"
    else:
        return
    raise InvalidArgumentError(f"--json {file}: {fault}", field="json")


def _what_to_hash(path: Path | None) -> list[bytes]:
    """Return the folder to hash, and the names to leave out."""
    left_out = [b"__pycache__"]  # running programs rewrite these
    if path is None:
        path = Path(sysconfig.get_path("stdlib"))
        left_out += [b"site-packages", b"dist-packages"]  # they are not part of it
    if not path.is_dir():
        raise InvalidArgumentError(f"{path} is not a folder; give a folder with files to hash", field="path")
    return [os.fsencode(path.resolve()), *left_out]


def _percentile(ascending: list[float], fraction: float) -> float:
    return ascending[min(len(ascending) - 1, int(len(ascending) * fraction))]


def _show(output: Console, outcome: Outcome) -> None:
    table = Table(box=None, show_header=False)
    table.add_column(style="bold")
    table.add_column()
    if outcome.replication is not None:
        _add_replication(table, outcome.replication)
    skipped = ", ".join(f"{count} skipped ({reason})" for reason, count in sorted(outcome.skipped.items()))
    table.add_row("files", f"{outcome.files:,}" + (f", {skipped}" if skipped else ""))
    table.add_row("checkpoints", f"{outcome.checkpoints:,}")
    table.add_row(
        "create p50 / p99", f"{outcome.create_ms['p50']:.1f} ms / {outcome.create_ms['p99']:.1f} ms"
    )
    share = outcome.stored_bytes / outcome.state_bytes
    sizes = f"{size_text(outcome.stored_bytes)} / {size_text(outcome.state_bytes)} ({share:.1%})"
    table.add_row("stored / state", sizes)
    if outcome.failover_ms is not None:
        table.add_row(
            "failover", f"{outcome.failover_ms:,.0f} ms from SIGKILL to the next acknowledged checkpoint"
        )
    resumed = (
        f"{outcome.resumed_at_files:,} files; killed after {outcome.worker_killed_at_files:,} were reported"
    )
    table.add_row("worker resumed at", resumed)
    table.add_row(
        "manifest", "matches a fresh hash of all files" if outcome.manifests_agree else "[bold red]differs"
    )
    style = "[bold red]" if outcome.checkpoints_lost else "[bold green]"
    table.add_row("checkpoints lost", f"{style}{outcome.checkpoints_lost}")
    output.print(table)
    for fault in outcome.faults[:_SHOWN_FAULTS]:
        output.print(fault, style="red", markup=False)
    if len(outcome.faults) > _SHOWN_FAULTS:
        output.print(f"... and {len(outcome.faults) - _SHOWN_FAULTS} more", style="red")


def _add_replication(table: Table, found: Replication) -> None:
    table.add_row("follower read", f"from {found.read_from}, at most {found.staleness_ms:,.1f} ms old")
    lags = f"{found.lag_ms['p50']:,.1f} ms / {found.lag_ms['p99']:,.1f} ms"
    verdict = "within" if found.lag_ms["p99"] <= found.max_lag_ms else "over"
    table.add_row(
        "lag p50 / p99", f"{lags} at {found.writes_per_s:,} writes/s, {verdict} {found.max_lag_ms} ms"
    )
