"""CoreDNS answers from keys, also after the leader's death."""

from __future__ import annotations

import json
from pathlib import Path

from tests.etcd_api import shell
from tests.etcd_api.trial import Trial

NEEDS = ("coredns", "dig", "etcdctl")
_COREFILE = """
judge.test:1053 {{
    bind 127.0.0.1
    etcd {{
        endpoint {urls}
    }}
}}
"""
_DIG = "dig -p 1053 @127.0.0.1"


def run(trial: Trial) -> None:
    with trial.nodes() as nodes:
        shell.point_etcdctl_at(nodes.endpoints)
        urls = " ".join(f"http://{each}" for each in nodes.endpoints)
        Path("Corefile").write_text(_COREFILE.format(urls=urls))
        shell.Program("coredns", "coredns")
        for number in (1, 2):
            _add_record(f"web/{number}", host=f"127.0.0.{number}", port=800 + number)
        trial.will_show("A", f"{_DIG} +short web.judge.test | sort", "^127.0.0.1 127.0.0.2$")
        trial.shows("SRV", f"{_DIG} +short SRV web.judge.test | sort", "801.*802")

        lease = shell.run("etcdctl lease grant 10").split()[1]
        renewals = shell.Program("renewals", f"etcdctl lease keep-alive {lease}")
        _add_record("brief", lease, host="127.0.0.3")
        trial.shows("with a lease", f"{_DIG} +short brief.judge.test", "^127.0.0.3$")
        renewals.kill()
        nodes.crash(nodes.leader())
        both = f"{_DIG} brief.judge.test; {_DIG} +short web.judge.test | sort"
        trial.will_show("its expiry, after a failover", both, "NXDOMAIN.* 127.0.0.1 127.0.0.2$")


def _add_record(name: str, lease: str = "0", **record: object) -> None:
    shell.run(f"etcdctl put /skydns/test/judge/{name} '{json.dumps(record)}' --lease {lease}")
