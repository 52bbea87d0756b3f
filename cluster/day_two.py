"""The second part of `make docker`: runs the commands of docs/operations/docker.md, and checks their effects.

The commands are read from the page, so that the page can't drift from what works. Only the project names,
the ports and the backup's folder are replaced.
"""

from __future__ import annotations

import json
import re
import shlex
import tempfile
from collections.abc import Sequence
from pathlib import Path
from string import Template

from cluster.docker import (
    HOST,
    NodePorts,
    choose_ports,
    compose_command,
    left_behind,
    port_variables,
    remove_project,
)
from cluster.image import IMAGE, ROOT, docker, run, uninterrupted
from cluster.load import TIMEOUT_S, Load, tell, wait_for
from cluster.reach import check_ports
from raftstate._connect import connect
from raftstate.client import Client
from raftstate.errors import FailedPreconditionError

PAGE = ROOT / "docs/operations/docker.md"
START = "Use docker compose alone"
BACK_UP = "Back up"
REPLACE = "Replace a node"
RESTORE = "Restore a backup"
REPLACED = "n3"
"""The node that the page replaces."""
BUILD = ".venv/bin/python -m cluster image"
"""`make docker` has done that already."""
_USERS_OWN = re.compile(r"\b(raftstate|restored)_|/mnt/|--project|\s-p\s")
"""A command that has this could reach the volumes or the backup of a user who has followed the page."""


def commands_of(heading: str) -> list[str]:
    """Return the commands in a section of the page. Raises FailedPreconditionError if there are none."""
    _, _, rest = PAGE.read_text("utf-8").partition(f"\n## {heading}\n")
    commands = re.findall(r"^\$ (.*)$", rest.partition("\n## ")[0], re.MULTILINE)
    if not commands:
        raise FailedPreconditionError(f'{PAGE.name} has no commands under "{heading}"')
    return commands


class Shell:
    """Runs the page's commands in the repository's root, and keeps the variables that they export.

    Args:
        prefix: what all project names begin with.
        backup: the folder that stands for the page's.
        nodes: the nodes' ports.
        compose: the command that stands for `docker compose`.
    """

    def __init__(
        self, prefix: str, backup: Path, nodes: dict[str, NodePorts], compose: Sequence[str]
    ) -> None:
        self._prefix = prefix
        self._compose = shlex.join(compose)
        self.projects = [prefix]
        """All projects that the commands may have made. The last is the current one."""
        self.variables = {
            # These hide the values in the user's environment, which may name a real cluster.
            "COMPOSE_PROJECT_NAME": prefix,
            "COMPOSE_FILE": "",
            "BACKUP": str(backup),
            "RAFTSTATE_IMAGE": IMAGE,
            "RAFTSTATE_TOKEN": "",
            **port_variables(nodes),
        }

    def follow(self, heading: str) -> None:
        """Run all commands of a section."""
        tell(f"{PAGE.name}: {heading}")
        for command in commands_of(heading):
            if command != BUILD:
                tell(f"  $ {command}")
                self.run(command)

    def run(self, command: str) -> str:
        """Run a command and return its output. Raises FailedPreconditionError."""
        if command.startswith("export "):
            for assignment in shlex.split(command)[1:]:
                self._export(*assignment.split("=", 1))
            return ""
        if _USERS_OWN.search(command):
            raise FailedPreconditionError(
                f"`{command}` names a project or a folder; use $COMPOSE_PROJECT_NAME or $BACKUP"
            )
        script = command.replace("docker compose", self._compose)
        return run(["sh", "-c", script], settings=self.variables, folder=ROOT)

    def _export(self, name: str, value: str) -> None:
        if name == "COMPOSE_PROJECT_NAME":
            self.projects.append(f"{self._prefix}-{value}")
            self.variables[name] = self.projects[-1]
        elif name != "BACKUP":
            self.variables[name] = Template(value).substitute(self.variables)


def run_page(prefix: str) -> None:
    """Start a cluster, back it up, replace a node and restore the backup. Always remove everything.

    `prefix`: what the names of its projects begin with. Raises RaftstateError.
    """
    nodes = choose_ports()
    with tempfile.TemporaryDirectory(prefix=f"{prefix}-") as folder:
        shell = Shell(prefix, Path(folder) / "backup", nodes, compose_command())
        try:
            _follow_page(shell, nodes)
        finally:
            tell("removing everything")
            with uninterrupted():
                for project in shell.projects:
                    remove_project(project)
                # The backup belongs to the image's user, so an ordinary user can't delete it.
                as_root = ["--rm", "--user=0", "--network=none", f"--volume={folder}:/folder"]
                docker("run", *as_root, "--entrypoint=rm", IMAGE, "-rf", "/folder/backup")
    left = [each for project in shell.projects for each in left_behind(project)]
    if left:
        raise FailedPreconditionError(f"left behind: {' '.join(left)}")


def _follow_page(shell: Shell, nodes: dict[str, NodePorts]) -> None:
    url = ",".join(f"{HOST}:{ports.client}" for ports in nodes.values())
    shell.follow(START)
    with connect(url, timeout=TIMEOUT_S) as client:
        _check_nodes(shell, client, nodes)
        load = Load(client)
        load.start()
        try:
            load.go_on()
            shell.follow(BACK_UP)
            _replace_node(shell, client)
            load.go_on()  # only the continuous backup can have these writes
        finally:
            load.stop()
        _check_nodes(shell, client, nodes)
        load.check(client)
        old = max(client.status(), key=lambda node: node.revision)
    wait_for("a backup of the last write", lambda: _verified_revision(shell) >= old.revision)
    tell("the backup has the last write, and no damage")
    shell.follow(RESTORE)
    with connect(url, timeout=TIMEOUT_S) as client:
        _check_nodes(shell, client, nodes)
        load.check(client)
        if any(node.birth == old.birth for node in client.status()):
            raise FailedPreconditionError("the old cluster still runs, instead of a restored one")


def _replace_node(shell: Shell, client: Client) -> None:
    def incarnation() -> int:
        return next(member.incarnation for member in client.members() if member.name == REPLACED)

    before = incarnation()
    shell.follow(REPLACE)
    wait_for(f"a higher incarnation of {REPLACED}", lambda: incarnation() > before)


def _check_nodes(shell: Shell, client: Client, nodes: dict[str, NodePorts]) -> None:
    """Wait until all nodes vote and have the same data. Then check their ports."""

    def are_equal_voters() -> bool:
        if [member.learner for member in client.members()] != [False] * len(nodes):
            return False
        statuses = client.status()
        states = {(node.applied_index, node.digest) for node in statuses}
        return len(states) == 1 and all(node.role in ("leader", "follower") for node in statuses)

    wait_for("three voters with the same data", are_equal_voters)
    check_ports(shell.projects[-1], nodes)
    tell("three voters have the same data; this machine reaches their metrics, and writes by a TCP stream")


def _verified_revision(shell: Shell) -> int:
    """Return the last revision in the backup. Raises FailedPreconditionError if the backup is damaged."""
    verified = json.loads(shell.run("docker compose run --rm -T backup verify /backup --json"))
    return max(int(chain["last_revision"]) for chain in verified["chains"])
