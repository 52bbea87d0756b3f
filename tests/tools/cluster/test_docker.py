"""Tests the control of containers as far as that is possible without docker. `make docker` runs real ones."""

from __future__ import annotations

import re
import signal
import subprocess

import pytest

from cluster import docker, image
from cluster.docker import PEER_PORTS, DockerNodes, choose_ports, port_variables
from cluster.image import DOCKER
from cluster.interface import around, between
from raftstate.errors import FailedPreconditionError

NAMES = ["n1", "n2", "n3"]


class Told(DockerNodes):
    """Nodes that seem to run, and only record the cuts that are applied to them."""

    def __init__(self) -> None:
        super().__init__("raftstate-test", port=7001)
        self.applied: list[tuple[str, bool, set[str]]] = []

    def _pid(self, name: str) -> int:
        return 1

    def _apply(self, name: str, cuts: docker._Cuts) -> None:
        self.applied.append((name, cuts.is_alone, set(cuts.undialled)))


def test_any_user_can_disconnect_a_node_from_all_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    nodes = Told()
    nodes.cut(around("n2", NAMES))
    nodes.heal()
    assert nodes.applied == [("n2", True, set()), ("n2", False, set())]


def test_a_single_link_is_cut_at_the_connecting_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr("shutil.which", lambda program: program)
    nodes = Told()
    nodes.cut([("n1", "n2")])
    nodes.cut(between(["n1"], ["n3"]))
    assert nodes.applied == [("n1", False, {"n2"}), ("n1", False, {"n2", "n3"}), ("n3", False, {"n1"})]
    nodes.applied.clear()
    nodes.cut([("n2", "n1")])  # this cuts the last link of n1
    assert nodes.applied == [("n1", True, set()), ("n3", False, set())]


def test_only_root_can_cut_a_single_link(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    nodes = Told()
    with pytest.raises(FailedPreconditionError, match=r"only root can cut single links .* cut a node off"):
        nodes.cut([("n1", "n2")])
    nodes.cut(around("n3", NAMES))  # the refused cut must not be applied later
    assert nodes.applied == [("n3", True, set())]


def test_the_peer_ports_are_those_of_the_compose_file() -> None:
    compose = (DOCKER / "compose.yml").read_text()
    members = re.findall(r'"name": "(n\d)", "peer_address": "p\d:(\d+)"', compose)
    listeners = re.findall(r"RAFTSTATE_NAME: (n\d)\n.*\n.*\n +RAFTSTATE_LISTEN_PEER: 0.0.0.0:(\d+)", compose)
    assert {name: int(port) for name, port in members} == PEER_PORTS
    assert listeners == members


def test_the_compose_files_default_to_the_ports_of_local_nodes() -> None:
    text = (DOCKER / "compose.yml").read_text() + (DOCKER / "compose.host.yml").read_text()
    defaults = set(re.findall(r"\$\{(N\d\w*_PORT):-(\d+)\}", text))
    assert defaults == set(port_variables(choose_ports(7001)).items())
    assert choose_ports(7001)["n2"] == (7002, 7202, 7302)


def test_three_variables_move_all_ports_of_the_main_compose_file() -> None:
    """Otherwise a second project that sets only these would clash with the first."""
    published = re.findall(r"^ +ports:(.*)$", (DOCKER / "compose.yml").read_text(), re.MULTILINE)
    assert published == [f' ["127.0.0.1:${{N{n}_PORT:-700{n}}}:700{n}"]' for n in (1, 2, 3)]


def test_an_interrupt_waits_for_the_end_of_a_cleanup() -> None:
    done = []

    def clean_up() -> None:
        with image.uninterrupted():
            signal.raise_signal(signal.SIGINT)
            done.append("the rest")

    with pytest.raises(KeyboardInterrupt):
        clean_up()
    assert done == ["the rest"]


def test_the_requirements_of_an_image_depend_on_its_python_version() -> None:
    def names(python: str) -> set[str]:
        return {re.split(r"[>=]", line)[0] for line in image._requirements(python)}

    assert names("3.13") - names("3.14") == {"backports.zstd"}
    assert {"grpcio", "obstore", "uvicorn"} <= names("3.14")
    assert f"raftstate[{','.join(image.EXTRAS)}]" in (DOCKER / "Dockerfile").read_text()


def test_a_base_image_without_glibc_is_refused() -> None:
    with pytest.raises(FailedPreconditionError, match=r"has musl 1.2, and needs glibc"):
        list(image._platforms(image._Python("3.13", "x86_64", "musl 1.2")))


def test_the_error_of_a_failed_command_has_its_output() -> None:
    with pytest.raises(FailedPreconditionError, match=r"`sh -c echo no >&2; exit 3 ...` failed: no"):
        image.run(["sh", "-c", "echo no >&2; exit 3"])
    with pytest.raises(FailedPreconditionError, match="no-such-program is not installed"):
        image.run(["no-such-program"])


def test_the_script_for_the_base_image_is_valid_shell() -> None:
    subprocess.run(["sh", "-n", DOCKER / "base.sh"], check=True)
