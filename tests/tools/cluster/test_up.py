"""`python -m cluster up` passes its options on."""

from types import SimpleNamespace

import pytest

from cluster import __main__ as command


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
