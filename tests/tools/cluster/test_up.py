"""`python -m cluster up` builds its image on the base that the user names."""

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
