"""Runs the tests of agent and web frameworks on raftstate: `python -m tests.integrations [NAME...]`.

Each framework gets its own virtual environment in out/integrations. The tests run on three nodes whose leader
is killed repeatedly. With `--postgres`, they run on a PostgreSQL that ends all connections instead. With
`--sqlite`, they run on a file whose lock another process takes.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
import venv
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import NamedTuple

from raftstate.supervisor import LocalCluster
from tests.support.postgres_server import PostgresServer
from tests.support.sqlite_file import locked

ROOT = Path(__file__).resolve().parent.parent.parent
FOLDER = ROOT / "out" / "integrations"
SUITES = Path(__file__).with_name("suites")


class LongSuite(NamedTuple):
    """The folder `tests` of a source archive. `Framework` explains the attributes."""

    source: str
    plugin: str
    packages: tuple[str, ...]


class Framework(NamedTuple):
    """The tests for one framework.

    Attributes:
        tests: a pattern for raftstate's own tests of the integration.
        source: the package whose source archive contains `suite`. Empty: `suite` is in `SUITES`.
        suite: files that run the framework's own tests.
        plugin: a pytest plugin that makes the tests from `source` use raftstate. Empty: `suite` imports
            these tests, and runs in the folder of `source`.
        packages: more packages that the tests need.
        long_suite: more of the framework's own tests, which `--only-on-store` leaves out.
    """

    tests: str
    source: str = ""
    suite: tuple[str, ...] = ()
    plugin: str = ""
    packages: tuple[str, ...] = ()
    long_suite: LongSuite | None = None


FRAMEWORKS = {
    "openai-agents": Framework(
        "tests/integrations/test_openai_agents*.py",
        source="openai-agents",
        suite=("tests/memory/test_session.py", "tests/memory/test_session_limit.py"),
        plugin="suite_openai_agents",
        packages=("anthropic",),  # for the chunks of its streams
    ),
    "claude-agent-sdk": Framework("tests/integrations/test_claude_agent_sdk.py"),
    "django": Framework(
        "tests/integrations/test_web_*.py",
        source="django",
        suite=(str(SUITES / "suite_django.py"), "-c", os.devnull, "--rootdir", "."),
        packages=("fastapi", "httpx2"),  # for the middleware, which has no extra
    ),
    "fastmcp": Framework("tests/integrations/test_fastmcp*.py"),
    "langgraph": Framework(
        "tests/integrations/langgraph/test_*.py",
        suite=("suite_langgraph.py",),
        packages=(
            "langgraph-checkpoint-conformance==0.0.2",
            "langgraph-checkpoint-postgres",
            "langgraph-checkpoint-sqlite",
            "numpy",
            "psycopg[binary]",
        ),
        long_suite=LongSuite(
            "langgraph", "suite_langgraph_graphs", ("pycryptodome", "pytest-mock", "redis", "syrupy")
        ),
    ),
    "pydantic-ai": Framework(
        "tests/integrations/pydantic_ai/test_*.py",
        suite=("suite_pydantic_ai.py",),
        packages=("fastmcp", "openai"),
    ),
}
"""By the name of the extra that installs the framework."""
KILL_EVERY = 5
"""Kill the leader after this many tests."""
TEST_PACKAGES = ("hypothesis", "pytest", "pytest-asyncio", "pytest-timeout")


Store = Callable[[Path | None], AbstractContextManager[tuple[str, Callable[[], str]]]]
"""Starts a store. Yields its URL, and a function that causes a fault and describes it. At the end, it copies
its logs into the folder, if one is given.
"""


@contextmanager
def three_nodes(logs: Path | None) -> Iterator[tuple[str, Callable[[], str]]]:
    """A `Store`. A fault restarts the node that was killed before, and kills the leader."""
    killed = ""

    def kill() -> str:
        nonlocal killed
        if killed:
            cluster.restart(killed)
        killed = cluster.wait_for_leader()
        cluster.kill(killed)
        return f"killed the leader, {killed}"

    with tempfile.TemporaryDirectory() as data, LocalCluster(Path(data), nodes=3, port=0) as cluster:
        try:
            cluster.wait_for_leader()
            yield cluster.url, kill
        finally:
            for node in cluster.nodes if logs else ():
                shutil.copyfile(node.log, logs / f"{node.name}.log")


@contextmanager
def postgres(logs: Path | None) -> Iterator[tuple[str, Callable[[], str]]]:
    """A `Store`. A fault ends all its connections."""
    with PostgresServer() as server:
        yield server.new_url(), lambda: f"ended {server.end_connections()} connections"
        if logs:
            shutil.copyfile(server.folder / "log", logs / "postgres.log")


@contextmanager
def sqlite(logs: Path | None) -> Iterator[tuple[str, Callable[[], str]]]:
    """A `Store`. A fault holds up all writes for as long as an election would."""

    def hold() -> str:
        with locked(Path(folder, "state.db")):
            time.sleep(0.6)
        return "held the writers' lock"

    with tempfile.TemporaryDirectory() as folder:
        yield f"sqlite:///{folder}/state.db", hold


def install(name: str, *packages: str) -> Path:
    """Install a framework into its environment, and return the path of that environment's Python."""
    folder = FOLDER / name
    python = folder / "bin" / "python"
    if not python.exists():
        venv.create(folder, symlinks=True)
    pins = ("-c", str(ROOT / "constraints.txt"))
    _pip(python, "install", "--no-compile", *pins, f"{ROOT}[{name}]", *TEST_PACKAGES, *packages)
    return python


def fetch(python: Path, package: str) -> Path:
    """Download the source of the installed version of a package, and return its folder."""
    show = f"from importlib.metadata import version; print(version({package!r}))"
    version = subprocess.run([python, "-c", show], check=True, capture_output=True, text=True).stdout.strip()
    folder = FOLDER / f"{package}-{version}"
    if not folder.exists():
        with tempfile.TemporaryDirectory(dir=FOLDER) as new:
            # With ":all:", pip would also build the build tools from their sources.
            _pip(python, "download", "--no-deps", "--no-binary", package, "-d", new, f"{package}=={version}")
            [archive] = Path(new).glob("*.tar.gz")
            with tarfile.open(archive) as source:
                # Python 3.11.4 and later have this filter.
                source.extractall(new, **({"filter": "data"} if hasattr(tarfile, "data_filter") else {}))
            [unpacked] = (path for path in Path(new).iterdir() if path.is_dir())
            unpacked.rename(folder)
    return folder


def run(
    name: str,
    framework: Framework,
    store: Store,
    results: Path | None,
    *,
    only_on_store: bool,
    one_in: int,
    installed: bool,
) -> bool:
    """Return whether all tests of a framework pass. `main` explains the options."""
    print(f"== {name}", flush=True)
    packages = (*framework.packages, *(["psycopg[binary]"] if store is postgres else []))
    python = Path(sys.executable) if installed else install(name, *packages)
    tests = map(str, sorted(ROOT.glob(framework.tests)))
    shared = (
        "tests/integrations/test_roles.py",
        "tests/system/docs/test_programs.py",
        "tests/system/examples",
        "tests/models/conversation/test_streams.py",
        "tests/compat/test_frameworks.py",
        "tests/compat/test_move.py",
    )
    # "integrations" also matches each program in the docs that imports one: its test's id ends so.
    chosen = "integrations or _agent or frameworks or objects"
    ours = (
        (*tests, "-m", "any_store") if only_on_store else (*tests, *shared, "-k", chosen, "-m", "not prove")
    )
    of_ours, of_suite = (results and results / f"{name}-{part}" for part in ("ours", "suite"))
    passes = run_tests(store, python, ROOT, of_ours, *ours, f"--one-in={one_in}", "--cover=file")
    if framework.source:
        folder = fetch(python, framework.source)
        plugin = ("-p", framework.plugin) if framework.plugin else ()
        passes = run_tests(store, python, folder, of_suite, *plugin, *framework.suite) and passes
    elif framework.suite:
        # Without raftstate's pytest settings, which disable the plugins that these suites need.
        options = ("-c", os.devnull, "--rootdir", ".")
        passes = run_tests(store, python, SUITES, of_suite, *options, *framework.suite) and passes
    if framework.long_suite and not only_on_store:
        source, plugin_name, packages = framework.long_suite
        _pip(python, "install", "-c", str(ROOT / "constraints.txt"), *packages)
        of_long = results and results / f"{name}-long"
        # These tests time their nodes, so an election would fail them.
        arguments = ("-p", plugin_name, "-p", "no:asyncio", "tests")
        passes = run_tests(store, python, fetch(python, source), of_long, *arguments, faults=False) and passes
    return passes


def run_tests(
    store: Store, python: Path, folder: Path, results: Path | None, *arguments: str, faults: bool = True
) -> bool:
    """Run pytest on a store, and return whether all tests passed.

    With `faults`, cause one after the first test, and then after every `KILL_EVERY` tests. Meanwhile the next
    test is running.
    """
    command = [python, "-m", "pytest", "-v", "-ra", "-p", "no:cacheprovider", *arguments]
    if results:
        results.mkdir(parents=True, exist_ok=True)
        command.append(f"--junitxml={results.absolute() / 'junit.xml'}")
    with store(results) as (url, cause_fault):
        environment = os.environ | {"RAFTSTATE_TEST_URL": url, "PYTHONPATH": str(SUITES)}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)  # pip has compiled nothing
        passed = 0
        with subprocess.Popen(
            command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True
        ) as tests:
            assert tests.stdout is not None
            for line in tests.stdout:
                print(line, end="", flush=True)
                if " PASSED" not in line:
                    continue
                if faults and passed % KILL_EVERY == 0:
                    print(cause_fault(), flush=True)
                passed += 1
    return tests.returncode == 0 and passed > 0


def _pip(python: Path, *arguments: str) -> None:
    pip = (sys.executable, "-m", "pip", "--python", python, "--quiet", "--disable-pip-version-check")
    subprocess.run([*pip, *arguments], check=True)


def main() -> int:
    """Run the frameworks that the command line names, or all. Return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.integrations", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME")
    parser.add_argument("--postgres", action="store_true")
    parser.add_argument("--sqlite", action="store_true")
    parser.add_argument(
        "--only-on-store",
        action="store_true",
        help="leave out long suites, and tests that use a store of their own",
    )
    parser.add_argument(
        "--one-in", type=int, default=1, metavar="N", help="of raftstate's own tests, run one in N"
    )
    parser.add_argument(
        "--installed", action="store_true", help="use this environment; it needs the extra all-tests"
    )
    parser.add_argument("--results", type=Path, metavar="FOLDER", help="keep junit.xml and the store's logs")
    options = parser.parse_args()
    store = postgres if options.postgres else sqlite if options.sqlite else three_nodes
    names = options.names or list(FRAMEWORKS)
    unknown = set(names) - set(FRAMEWORKS)
    if unknown:
        print(
            f"unknown framework {', '.join(sorted(unknown))}; there are {', '.join(FRAMEWORKS)}",
            file=sys.stderr,
        )
        return 2
    FOLDER.mkdir(parents=True, exist_ok=True)
    failed = [
        name
        for name in names
        if not run(
            name,
            FRAMEWORKS[name],
            store,
            options.results,
            only_on_store=options.only_on_store,
            one_in=options.one_in,
            installed=options.installed,
        )
    ]
    print(
        f"{len(names) - len(failed)} of {len(names)} frameworks passed"
        + "".join(f"; {name} failed" for name in failed)
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
