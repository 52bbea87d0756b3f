"""A server's variables don't stop a folder, and no error repeats a password."""

from __future__ import annotations

import json
import socket

import pytest

import raftstate

MEMBERS = [
    {"id": id, "name": f"pod-{id}", "peer_address": f"127.0.0.{id}:2", "client_address": f"127.0.0.{id}:1"}
    for id in (1, 2, 3)
]
SERVERS = {
    "image": {"LISTEN_METRICS": "0.0.0.0:7200"},
    "port in use": {"LISTEN_METRICS": "127.0.0.1:PORT"},
    "named": {"NAME": "pod-2", "LISTEN_CLIENT": "0.0.0.0:7001"},
    "member": {
        "NAME": "pod-2",
        "DATA_DIR": "elsewhere",
        "REQUIRE_DATA": "true",
        "JOIN": "true",
        "CLUSTER__CLUSTER_ID": "7",
        "CLUSTER__MEMBERS": json.dumps(MEMBERS),
    },
}


@pytest.mark.gate
@pytest.mark.parametrize("server", SERVERS)
def test_a_folder_opens_in_a_servers_environment(run, tmp_path, monkeypatch, server):
    old, new = ("--url", f"embedded:{tmp_path}/old"), ("--url", f"embedded:{tmp_path}/new")
    run("put", "k", "v", *old)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        for name, value in SERVERS[server].items():
            monkeypatch.setenv(f"RAFTSTATE_{name}", value.replace("PORT", str(taken.getsockname()[1])))
        assert run("get", "k", *old).out == b"v"
        assert run("put", "k", "v", *new).code == 0


def test_a_mistake_in_a_setting_of_the_folder_is_still_reported(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTSTATE_QUOTA_BYTES", "many")
    with pytest.raises(raftstate.ConfigError, match="RAFTSTATE_QUOTA_BYTES"):
        raftstate.connect(f"embedded:{tmp_path}")


@pytest.mark.parametrize(
    "url",
    [
        "host=127.0.0.1 port=1 password=sesame",
        "host=127.0.0.1 password = 'open sesame'",
        "Server=127.0.0.1;Uid=app;Pwd=sesame",
        "jdbc:postgresql://127.0.0.1:1/app?sslpassword=sesame",
        "postgresql://127.0.0.1:1/app&password=sesame",
        "postgresql://127.0.0.1:1/app?sslmode=disable;password=sesame",
        "postgresql://app:sesame@127.0.0.1:x/app",
        "redis://:sesame@127.0.0.1:1",
        "embedded:state?password=sesame",
    ],
)
def test_no_error_repeats_a_password(run, url):
    with pytest.raises(raftstate.ConfigError) as refused:
        raftstate.connect(url)
    assert "sesame" not in str(refused.value)
    for command in (("status", url), ("queue", "list", url), ("check", url), (url,)):
        done = run(*command)
        assert (done.code != 0, "sesame" in done.err) == (True, False), done


@pytest.mark.gate
def test_a_look_with_the_data_directory_in_the_environment(tmp_path, run, monkeypatch) -> None:
    url, data = f"embedded:{tmp_path / 'folder'}", tmp_path / "data"
    member = {"id": 1, "name": "n1", "peer_address": "127.0.0.1:1", "client_address": "127.0.0.1:2"}
    monkeypatch.setenv("RAFTSTATE_DATA_DIR", str(data))
    assert (run("queue", "list", "--url", url).code, data.exists()) == (0, False)
    monkeypatch.setenv("RAFTSTATE_CLUSTER", json.dumps({"cluster_id": 7, "members": [member]}))
    assert run("put", "greeting", "hello", "--url", url).code == 0
    assert b"hello" in run("export", "-", "--url", url).out
