"""Patroni runs two PostgreSQL servers, and coordinates them through the JSON gateways."""

from __future__ import annotations

import json
import os
import signal
import tempfile
import time
from pathlib import Path

from tests.etcd_api import shell, tools
from tests.etcd_api.trial import Trial

NEEDS = ("initdb",)
prepare = tools.install_python_packages

_TTL_S = 20
"""The shortest lease that Patroni accepts."""
_PORTS = {"a": 2001, "b": 2002}
_NOT_ROOT = "unshare --map-user=65534 --map-group=65534"
"""PostgreSQL refuses to run as root. Unlike a real other user, this one can run a Python in root's home."""
_CTL = "patronictl -c a.yml"


def run(trial: Trial) -> None:
    with trial.nodes() as nodes, tempfile.TemporaryDirectory(dir=trial.folder) as data:
        first = _start("a", nodes.gateways, data)
        trial.will_show("a primary", _sql("a", "create table t as select 1 as n"), "^SELECT 1$")
        second = _start("b", nodes.gateways, data)
        trial.will_show("a replica", _sql("b", "table t"), "^1$")
        trial.will_show("list", f"{_CTL} list", "Leader.*streaming")
        shell.run(f"{_CTL} edit-config --force --quiet --pg work_mem=7MB")
        trial.will_show("edit-config", _sql("b", "show work_mem"), "^7MB$")
        with trial.test("no demotion when the store's leader dies"):
            nodes.crash(nodes.leader())
            time.sleep(_TTL_S)  # by then, a lease without renewals has ended
            shell.run(_sql("a", "insert into t values (2)"))
            assert "demot" not in first.output().lower()
        trial.shows("switchover", f"{_CTL} switchover --leader a --candidate b --force", "Successfully")
        trial.will_show("the old primary follows", f"{_CTL} list", "streaming.*Leader")
        second.kill()
        os.kill(int(Path(data, "b/postmaster.pid").read_text().split()[0]), signal.SIGQUIT)
        trial.will_show("failover", _sql("a", "insert into t values (3); table t"), "1 2 3$")
        first.process.terminate()
        first.process.wait()


def _start(name: str, gateways: list[str], data: str) -> shell.Program:
    address, rest_address = f"127.0.0.1:{_PORTS[name]}", f"127.0.0.1:{_PORTS[name] + 100}"
    settings = {
        "scope": "judge",
        "name": name,
        "restapi": {"listen": rest_address, "connect_address": rest_address},
        "etcd3": {"hosts": gateways},
        "bootstrap": {"dcs": {"ttl": _TTL_S, "loop_wait": 2, "retry_timeout": 9}, "initdb": ["no-sync"]},
        "watchdog": {"mode": "off"},
        "postgresql": {
            "listen": address,
            "connect_address": address,
            "data_dir": f"{data}/{name}",
            "pgpass": f"{data}/{name}.pgpass",
            "parameters": {
                "unix_socket_directories": "",
                "fsync": "off",
                "dynamic_shared_memory_type": "sysv",
            },
            "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
            "authentication": {
                "superuser": {"username": "postgres", "password": "x"},
                "replication": {"username": "copier", "password": "x"},
            },
        },
    }
    Path(f"{name}.yml").write_text(json.dumps(settings))
    return shell.Program(f"patroni-{name}", f"{_NOT_ROOT} patroni {name}.yml")


def _sql(name: str, statement: str) -> str:
    return f"psql -h 127.0.0.1 -p {_PORTS[name]} -U postgres -Atc '{statement}'"
