"""A daemon changes its directory after it has connected."""

from __future__ import annotations

import raftstate
from raftstate._util import tls
from raftstate.cli.cluster import certs


def test_renewed_certificates_are_found_from_another_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(tls, "LOOK_S", 0)
    monkeypatch.chdir(tmp_path)
    for name in ("old", "new"):
        certs.init(tmp_path / name)
    certificates = raftstate.connect_async("127.0.0.1:1", tls="old/ca.crt")._transport.args[0]
    monkeypatch.chdir("/")
    (tmp_path / "new" / "ca.crt").replace(tmp_path / "old" / "ca.crt")
    assert certificates.now().ca == (tmp_path / "old" / "ca.crt").read_bytes()
