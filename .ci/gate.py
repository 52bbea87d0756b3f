"""Runs the steps of the gate. `.ci/run` installs the tools, and then starts this.

A failed step doesn't stop the others, unless they need it. Each step's output, its junit.xml and the logs of
its failed tests are kept in out/gate/STEP. The run ends with the time of each step, and with what has failed.

The checks are the same every time: all samples and seeds are fixed, and nothing is repeated after a failure.
No test runs twice with the same engine and versions. `make test-all` and `make prove` run the rest.

A step that passes leaves a hash of the tree in its folder. `--resume` skips it while that hash is the same.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
AT_ONCE = 3
"""How many steps of a stage run side by side. They often wait, so three keep two cores busy."""


class Step(NamedTuple):
    """One command, without a shell. `{results}` in it stands for the step's folder.

    Attributes:
        is_needed: later stages can't run without it. So it also runs if only later steps are named.
        as_root: only root runs it.
        obstacle: why it can't run here; empty: it can.
    """

    name: str
    command: str
    is_needed: bool = False
    as_root: bool = False
    obstacle: str = ""


VENV = os.path.relpath(sys.prefix, ROOT)
"""`.ci/run` starts this program in an environment with the oldest Python."""
PYTHON = f"{VENV}/bin/python"
MAKE = f"make VENV={VENV}"
NEWEST_PYTHON = os.environ.get("GATE_NEWEST_PYTHON", "")
MAKE_NEWEST = f"make VENV={VENV}-newest PYTHON={shlex.quote(NEWEST_PYTHON)}"
KEPT = "--strict-skips --results={results}"
PYTEST = f"{PYTHON} -m pytest -q {KEPT}"
BY_FILE = "--dist loadfile --no-loadscope-reorder"
# The steps `coverage` and `postgres` run the tests with these marks.
OTHERS = "not core and not postgres"
GATE = f"gate and not slow and not prove and {OTHERS}"
SLOW = f"slow and not prove and {OTHERS}"
MORE_SLOW = ("tests/ui", "tests/compat", "tests/system/examples")
"""The gate runs more of the slow tests in these folders than of the others."""
KEEP = "--keep-critical --keep-required"
A_THIRD = f"--one-in 3 --cover file {KEEP}"
INTEGRATIONS = f"{PYTHON} -m tests.integrations --installed --only-on-store --one-in 10 --results={{results}}"
FRAMEWORKS = ("langgraph", "django", "pydantic-ai", "openai-agents", "fastmcp", "claude-agent-sdk")

# Stages run one after the other. A step that fills both cores has a stage to itself. Long steps come first.
STAGES: list[list[Step]] = [
    [Step("setup", f"{MAKE} setup {VENV}/.site", is_needed=True)],
    [
        # This environment has no frameworks, so their tests skip.
        Step(
            "newest",
            f"{MAKE_NEWEST} test-all PART=models ARGS='--results={{results}} -n 0 --one-in 8 --cover file'",
            obstacle=""
            if NEWEST_PYTHON
            else "the newest Python is missing, and micromamba could not install it",
        ),
        Step("verify", f"{MAKE} check PART=verify"),
        Step("years", f"{PYTHON} -m chaos run years --quick --out {{results}}"),
        Step("etcd", f"{PYTHON} -m tests.proofs.differential --operations 2000 --batch 16 --seed 1"),
        Step("sim", f"{PYTHON} -m chaos sim --seeds 10 --seed-base 1"),
        Step("explore", f"{PYTHON} -m chaos explore --quick"),
        Step("coverage", f"{MAKE} test-all PART=coverage ARGS='{KEPT}'"),
        Step("collect", f"{PYTHON} -m pytest --collect-only -qq"),  # the tests load without the frameworks
        Step("site", f"{MAKE} site"),
        Step(
            "workflow",
            "actionlint .github/workflows/checks.yml",
            obstacle="" if shutil.which("actionlint") else "actionlint is missing",
        ),
        Step("cases", f"{MAKE} prove PART=cases"),
        Step("demo", f"{MAKE} demo"),
    ],
    # While pip changes the environment, only a step with an environment of its own can run.
    [
        Step("frameworks", f"{MAKE} setup PART=all", is_needed=True),
        Step(
            "lowest",
            f"{PYTHON} .ci/lowest.py {KEPT}",
            obstacle="" if sys.version_info < (3, 12) else "it needs Python 3.11",
        ),
    ],
    [Step("test", f"{MAKE} test ONLY='{OTHERS}' ARGS='{KEPT} --one-in 1'")],
    [Step("gate", f"{PYTEST} -n 4 {BY_FILE} -m '{GATE}' --one-in 8 --cover function {KEEP}")],
    [Step("slow", f"{PYTEST} -n 3 {BY_FILE} -m '{SLOW}' {A_THIRD} {' '.join(MORE_SLOW)}")],
    # These have few workers of pytest, because each worker would collect all tests.
    [
        Step(
            "sample",
            f"{PYTEST} -n 2 -m '{SLOW}' --one-in 0 --keep-required --ignore {' --ignore '.join(MORE_SLOW)}",
        ),
        Step("postgres", f"{MAKE} test-all PART=postgres ARGS='{KEPT} -n 0 {A_THIRD}'"),
        Step(
            "keys",
            f"{MAKE} test-all PART=keys ONLY='not slow'"
            f" ARGS='{KEPT} -n 0 --one-in 8 --cover file --keep-critical'",
        ),
        *(Step(name, f"{INTEGRATIONS} {name}") for name in FRAMEWORKS),
        Step("mutants", f"{PYTHON} -m tests.mutants --by unit --sample 6"),
        Step(
            "frameworks-on-postgres",
            f"{PYTEST} --on-postgres -m 'any_store and not slow and not prove' --one-in 8 tests/integrations",
        ),
        Step(
            "sqlite", f"{PYTHON} -m tests.proofs.differential --sqlite --operations 1000 --batch 16 --seed 1"
        ),
        Step("mutants-fit", f"{PYTHON} -m tests.mutants --dry-run"),
    ],
    # One test at a time: while one has a mount namespace of its own, another can't mount its disk again.
    [
        Step(
            "root",
            f"{PYTHON} -B -m pytest -q -p no:cacheprovider {KEPT} -m 'root and not prove'",
            as_root=True,
            obstacle="" if os.geteuid() == 0 else "only root can run it",
        )
    ],
]


class Result(NamedTuple):
    """How a step has ended. `code`: its exit code."""

    step: Step
    code: int
    seconds: float
    output: str


def chosen(stages: list[list[Step]], names: Sequence[str]) -> list[list[Step]]:
    """Return the stages with only the named steps, and the earlier steps that they need."""
    last = max((at for at, stage in enumerate(stages) for step in stage if step.name in names), default=-1)
    return [
        [step for step in stage if step.name in names or (step.is_needed and number < last)]
        for number, stage in enumerate(stages[: last + 1])
    ]


def tree_hash(root: Path, as_user: Sequence[str] = ()) -> str:
    """Return a hash of this Python, and of all files that git doesn't ignore; empty: git can't list them."""
    command = ["env", "git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.run([*as_user, *command], cwd=root, capture_output=True, check=False).stdout
    digest = hashlib.sha256(sys.version.encode())
    for name in sorted({*listed.split(b"\0")}):
        path = root / os.fsdecode(name)
        if path.is_file():
            content = path.read_bytes()
            digest.update(b"%b\0%d %d\0%b" % (name, path.stat().st_mode & 0o100, len(content), content))
    return digest.hexdigest() if listed else ""


def passed_steps(results: Path, tree: str) -> set[str]:
    """Return the names of the steps that have passed on the tree with this hash."""
    return {stamp.parent.name for stamp in results.glob("*/passed") if tree and stamp.read_text() == tree}


def run_step(step: Step, results: Path, as_user: Sequence[str]) -> Result:
    """Run a step, and keep its output."""
    folder = results / step.name
    folder.mkdir()
    if as_user:
        os.chown(folder, ROOT.stat().st_uid, ROOT.stat().st_gid)
    # A relative path, because make would split one that has spaces.
    command = [word.replace("{results}", os.path.relpath(folder, ROOT)) for word in shlex.split(step.command)]
    print(f"== {step.name} begins: {shlex.join(command)}\n", end="", flush=True)
    began = time.monotonic()
    with (folder / "output.txt").open("w") as output:
        try:
            code = subprocess.call(
                command if step.as_root else [*as_user, *command],
                cwd=ROOT,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        except OSError as error:
            print(error, file=output)
            code = 127
    text = (folder / "output.txt").read_text(errors="replace")
    return Result(step, code, time.monotonic() - began, text)


def run_stage(
    stage: list[Step], results: Path, as_user: Sequence[str], on_end: Callable[[Result], None]
) -> None:
    """Run steps side by side, and print the output of each when it ends."""
    threads = ThreadPoolExecutor(AT_ONCE)
    try:
        for done in as_completed([threads.submit(run_step, step, results, as_user) for step in stage]):
            step, code, seconds, output = done.result()
            on_end(done.result())
            last = f"== {step.name} {'FAILED' if code else 'passed'} after {seconds:.0f} s"
            print(f"== output of {step.name}\n{output}{last}\n", end="", flush=True)
    finally:
        threads.shutdown(cancel_futures=True)  # after Ctrl-C, no further step begins


def failed_tests(output: str) -> list[str]:
    """Return the lines of pytest's summaries that name a failed test."""
    summaries = re.findall(r"^=+ short test summary info =+$(.*?)(?=^=|\Z)", output, re.MULTILINE | re.DOTALL)
    return re.findall(r"^(?:FAILED |ERROR |SUBFAILED)\S.*", "".join(summaries), re.MULTILINE)


def summary(
    steps: list[Step], ended: dict[str, Result], passed: set[str], seconds: float, results: Path
) -> str:
    """Return the time of each step, and then all that has failed."""
    lines = ["== steps"]
    for step in steps:
        result = ended.get(step.name)
        if step.obstacle:
            lines.append(f"{step.name:24}          SKIPPED, because {step.obstacle}")
        elif result is None:
            lines.append(
                f"{step.name:24}          {'ok in an earlier run' if step.name in passed else 'not run'}"
            )
        else:
            lines.append(f"{step.name:24} {result.seconds:6.0f} s {'FAILED' if result.code else 'ok'}")
    lines.append(f"== took {seconds / 60:.1f} minutes; the results are in {results}")
    failed = [result for result in ended.values() if result.code]
    for result in failed:
        name = result.step.name
        lines.append(f"== {name} FAILED with exit code {result.code}: {results / name / 'output.txt'}")
        lines += [
            f"   {line[:400]}" for line in failed_tests(result.output) or result.output.splitlines()[-5:]
        ]
    names = " ".join(result.step.name for result in failed)
    skipped = " ".join(step.name for step in steps if step.obstacle)
    success = f"== SKIPPED: {skipped}; all other steps passed" if skipped else "== all steps passed"
    lines.append(f"== FAILED: {names}" if failed else success)
    return "\n".join(lines) + "\n"


def run(
    stages: list[list[Step]],
    results: Path,
    as_user: Sequence[str] = (),
    copy: Path | None = None,
    *,
    resume: bool = False,
    hash_tree: Callable[[], str] = str,
) -> int:
    """Run the stages, and return the exit code.

    Args:
        stages: the steps to run.
        results: the folder for the results. Earlier ones stay only if they passed on this tree.
        as_user: the words that run a command as the owner of this clone; empty: as this user.
        copy: where to copy the results of each step when it ends.
        resume: skip the steps that have passed on this tree.
        hash_tree: returns `tree_hash`.
    """
    began, ended, tree = time.monotonic(), {}, hash_tree()
    steps = [step for stage in stages for step in stage]
    passed = passed_steps(copy or results, tree)
    done = passed if resume else set()
    stages = chosen(stages, [step.name for step in steps if step.name not in done and not step.obstacle])
    passed -= {step.name for stage in stages for step in stage}  # installs run again for later steps
    folders = [*filter(None, (results, copy))]
    for folder in folders:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "summary.txt").unlink(missing_ok=True)
        for old in folder.iterdir():
            if old.is_dir() and old.name not in passed:
                shutil.rmtree(old)
    print(f"== the results go to {results}", flush=True)
    if resume:
        print(f"== passed on this tree before: {' '.join(sorted(passed)) or 'nothing'}", flush=True)

    def keep(result: Result) -> None:
        name = result.step.name
        ended[name] = result
        if not result.code and hash_tree() == tree:  # somebody may edit files during a run
            (results / name / "passed").write_text(tree)
        if copy is not None:
            shutil.copytree(results / name, copy / name, symlinks=True)

    for stage in filter(None, stages):
        run_stage(stage, results, as_user, keep)
        if any(step.is_needed and ended[step.name].code for step in stage):
            break
    text = summary(steps, ended, passed, time.monotonic() - began, copy or results)
    if hash_tree() != tree:
        text += "== files have changed during this run, so run it again\n"
    for folder in folders:
        (folder / "summary.txt").write_text(text)
    print(text, end="", flush=True)
    return 1 if any(result.code for result in ended.values()) else 0


def main() -> int:
    """Run the steps that the command line names, or all."""
    steps = {step.name: step for stage in STAGES for step in stage}
    parser = argparse.ArgumentParser(prog=".ci/run", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="STEP", help=f"default: all. They are {', '.join(steps)}")
    parser.add_argument("--resume", action="store_true", help="skip steps that passed on an identical tree")
    parser.add_argument("--as-user", type=shlex.split, default=[], help=argparse.SUPPRESS)
    parser.add_argument("--copy-to", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    for name in options.names:
        if name not in steps:
            parser.error(f"there is no step {name}; there are {', '.join(steps)}")
        if steps[name].obstacle:
            parser.error(f"the step {name} can't run, because {steps[name].obstacle}")
    stages = chosen(STAGES, options.names or [*steps])
    return run(
        stages,
        ROOT / "out" / "gate",
        options.as_user,
        options.copy_to,
        resume=options.resume,
        hash_tree=lambda: tree_hash(ROOT, options.as_user),
    )


if __name__ == "__main__":
    sys.exit(main())
