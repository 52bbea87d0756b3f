"""`python -m cluster up` passes its options on."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from cluster import __main__ as command
from cluster.image import ROOT


def test_the_base_reaches_the_build_and_needs_docker(monkeypatch):
    bases = []
    monkeypatch.setattr(command.image, "build", bases.append)
    monkeypatch.setattr(command.keeper, "start", lambda *_: None)
    monkeypatch.setattr(command, "_show", lambda _: None)
    assert command.main(["up", "--docker", "--base", "mine"]) == 0
    with pytest.raises(SystemExit, match="2"):
        command.main(["up", "--base", "other"])
    assert bases == ["mine"]


@pytest.mark.parametrize(
    ("options", "mode"), [([], "off"), (["--etcd"], "grpc"), (["--etcd-json", "--etcd"], "json")]
)
def test_etcds_api_is_served_and_announced_only_on_request(monkeypatch, capsys, options, mode):
    modes = []

    def start(_folder, _kind, etcd):
        modes.append(etcd)
        return SimpleNamespace(endpoints={"n1": "127.0.0.1:7001"})

    monkeypatch.setattr(command.keeper, "start", start)
    monkeypatch.setattr(command, "_show", lambda _: None)
    assert command.main(["up", *options]) == 0
    said = capsys.readouterr().out
    assert (modes, "etcdctl" in said, ":7401" in said) == ([mode], mode != "off", mode == "json")


LOOK_WHILE_THE_KEY_IS_WRITTEN = """
import pathlib, signal, tempfile, types
from cluster import keeper

def open_and_look(path, flags, opener=keeper.opener):
    file = opener(path, flags)
    print(keeper.find(pathlib.Path(folder)))
    signal.raise_signal(signal.SIGTERM)
    return file

keeper.opener = open_and_look
keeper.KINDS["none"] = lambda *_: types.SimpleNamespace(start=int, close=int)
with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # the path of a socket may have only 107 characters
    keeper._keep(pathlib.Path(folder), "none", "off")
"""


@pytest.mark.gate
def test_the_keeper_is_not_found_before_its_key_is_written():
    ran = subprocess.run(
        [sys.executable, "-c", LOOK_WHILE_THE_KEY_IS_WRITTEN], cwd=ROOT, capture_output=True, text=True
    )
    assert (ran.returncode, ran.stdout) == (0, "None\n"), ran.stderr
