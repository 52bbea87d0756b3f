"""Runs the commands of docs/tour.md in their order, and compares their output with the page.

The tour uses the ports 7001 to 7003. So it runs on a simulated machine, with nodes that are processes.
`make docker` also runs its first part on this machine, with containers.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from cluster.__main__ import FOLDER
from cluster.docker import left_behind
from tests.system.docs.hosts import hosts
from tests.system.docs.pages import ROOT, blocks_of, typed

STEPS = [
    (line, shown) for block in blocks_of(ROOT / "docs/tour.md") for _, _, line, shown in typed(block.text)
]
INSTALLS = ("make setup PART=tour", ". .venv/bin/activate")
LOOKS = ("raftstate status", "raftstate get", "raftstate lag")
"""On a busy machine, these may not show the page's output at once."""
DOWN = "python -m cluster down --delete"
SETTLED_S = 120.0
BIN = Path(sys.executable).parent

Shell = Callable[[str], tuple[int, str]]


def steady(text: str) -> str:
    """Return an output without what may differ: spaces, measured figures, and who has won an election."""
    text = re.sub(r"(?m)^\d+ of \d+ s\n", "", text)  # progress
    text = re.sub(r"(?m)^(ok|high)(: the slowest .* which is) (within|over)", r"\2", text)  # a busy machine
    text = re.sub(r"n[23](?= leads|, lags)|n\d(?= cut off)", "a node", text)
    # A node forgets its proof of age if the machine's clock is set.
    text = re.sub(r"age (?:unknown|at most (\S+) ms)", _describe_age, text)
    text = text.replace("of unknown age", "up to 1 ms old")
    text = re.sub(r"\b[0-9a-f]{16}\b|(?<![\w:.])(?!0 [a-z]|\d of 3 |3 voters|50 ms)\d[\d,.]*", "N", text)
    return "\n".join(" ".join(line.split()) for line in text.strip().splitlines())


def _describe_age(age: re.Match[str]) -> str:
    return "fresh" if age[1] and float(age[1].replace(",", "")) <= 50 else "old"


def shows(output: str, page: str) -> bool:
    """Return whether an output agrees with the page. `...` stands for any text."""
    pattern = ".*".join(re.escape(part) for part in steady(page).split("..."))
    if "by n2" in page:  # either node of the majority may answer, and either may lead it
        pattern = pattern.replace(re.escape("n2 (follower)"), r"n[23] \((follower|leader)\)")
    return not page or re.fullmatch(pattern, steady(output), re.DOTALL) is not None


@pytest.mark.parametrize(
    ("page", "right", "wrong"),
    [
        ("by n3 (follower)", "by n3 (follower)", "by n2 (follower)"),
        ("by n3 (follower)", "by n3 (follower)", "by n3 (leader)"),
        ("by n2 (follower)", "by n3 (leader)", "by n1 (follower)"),
        ("age at most 2.5 ms", "age at most 50.0 ms", "age at most 1,002.5 ms"),
        ("age at most 2.5 ms", "age at most 31.0 ms", "age unknown"),
        ("n3 leads, with 2 of 3 voters", "n2 leads, with 2 of 3 voters", "n3 leads, with 3 of 3 voters"),
        (
            "...\nVALID: 7 writes, 0 lost, ...",
            "a\nVALID: 12 writes, 0 lost, b",
            "INVALID: 7 writes, 0 lost, b",
        ),
        ("...\n7 writes, 0 lost, ...", "a\n12 writes, 0 lost, b", "a\n7 writes, 1 lost, b"),
    ],
)
def test_an_output_may_differ_in_its_figures_but_not_in_what_it_shows(
    page: str, right: str, wrong: str
) -> None:
    assert shows(right, page)
    assert not shows(wrong, page)


def needed_by(requirement: Requirement) -> set[str]:
    """Return the names of a distribution and of all that it needs."""
    needs = map(Requirement, metadata.requires(requirement.name) or ())
    extras = [{"extra": extra} for extra in ("", *requirement.extras)]
    wanted = (each for each in needs if not each.marker or any(map(each.marker.evaluate, extras)))
    return {canonicalize_name(requirement.name)}.union(*map(needed_by, wanted))


@pytest.mark.gate
def test_the_programs_of_the_tour_load_only_what_its_extra_installs() -> None:
    installed = needed_by(Requirement("raftstate[tour]"))
    absent = [
        module
        for module, owners in metadata.packages_distributions().items()
        if installed.isdisjoint(map(canonicalize_name, owners))
    ]
    assert "starlette" in absent
    code = f"import sys; sys.modules |= dict.fromkeys({absent}); "
    code += "import bench.__main__, chaos.__main__, cluster.__main__"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


def follow(shell: Shell, steps: list[tuple[str, str]]) -> None:
    for line, shown in steps:
        if line in INSTALLS:
            continue
        deadline = time.monotonic() + SETTLED_S
        code, output = shell(line)
        while line.startswith(LOOKS) and not shows(output, shown) and time.monotonic() < deadline:
            code, output = shell(line)
        assert shows(output, shown), f"{line!r} printed:\n{output}"
        assert bool(code) == shown.startswith("raftstate: "), f"{line!r} ended with {code}:\n{output}"


@pytest.mark.gate
@pytest.mark.root
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_the_tour_shows_what_its_page_shows(tmp_path: Path) -> None:
    with hosts(tmp_path, {"laptop": "10.0.0.1/24"}) as found:
        settings = f"cd /tmp; export PATH={BIN}:$PATH PYTHONPATH={ROOT}"
        steps = [(line.removesuffix(" --docker"), shown) for line, shown in STEPS]
        follow(lambda line: found["laptop"].run(f"{settings}; {line}"), steps)
        assert (found["laptop"].folder / "tmp/out/tour/report.html").is_file()


@pytest.mark.prove
@pytest.mark.timeout(1_200)
def test_the_tour_shows_the_same_in_containers(tmp_path: Path) -> None:
    if left_behind(FOLDER.name):  # the tour ends by deleting it
        pytest.skip("a cluster of `python -m cluster up --docker` exists")
    with socket.socket() as probe:
        if probe.connect_ex(("127.0.0.1", 7001)) == 0:
            pytest.skip("port 7001 is in use")
    environment = {"PATH": f"{BIN}:{os.environ['PATH']}", "TMPDIR": str(tmp_path)}
    environment |= {name: value for name, value in os.environ.items() if name not in environment}
    environment.pop("RAFTSTATE_URL", None)

    def shell(line: str) -> tuple[int, str]:
        ended = subprocess.run(
            ["sh", "-c", f"{line} 2>&1"],
            cwd=ROOT,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        return ended.returncode, ended.stdout

    try:
        follow(shell, STEPS[: STEPS.index((DOWN, ""))])
        again = ["python -m cluster down", "python -m cluster up --docker"]
        follow(shell, [*((line, "") for line in again), ("raftstate get greeting", "bonjour"), (DOWN, "")])
    finally:
        shell(DOWN)  # in case a step has failed
