"""Users, encryption and TLS hold for etcdctl and curl as they do for raftstate's own clients."""

from __future__ import annotations

import base64
import json
import os

from tests.etcd_api import shell
from tests.etcd_api.nodes import Nodes, raftstate_nodes
from tests.etcd_api.trial import Trial

NEEDS = ("curl", "etcdctl")
_DENIED, _ANONYMOUS = "permission denied", "user name is empty"
_FORBIDDEN = (
    "get secret",
    "get a --from-key --consistency s",
    "put secret --ignore-value",
    "del secret",
    "watch secret --rev 1",
    "compaction 2",
    "defrag",
)
_SECRET = json.dumps({"key": base64.b64encode(b"secret").decode()})


def run(trial: Trial) -> None:
    with raftstate_nodes(3, trial.folder / "nodes.log") as nodes:
        shell.point_etcdctl_at(nodes.endpoints)
        os.environ["RAFTSTATE_URL"] = nodes.cluster.url
        trial.shows("a password for an open cluster", "etcdctl --user a:b put secret 1", "OK$")
        put = f"curl -sS http://{nodes.gateways[0]}/v3/kv/put"
        trial.shows("malformed JSON", f"{put} -d '[1'", '"code": ?3')
        trial.shows("a browser", f"{put} -d '{_SECRET}' -H 'Origin: http://127.0.0.1'", '"code": ?7')

        token = _add_user(f"root --role admin --data '{nodes.cluster.nodes[0].data}'")
        os.environ["RAFTSTATE_TOKEN"] = token
        as_root = f"etcdctl --user root:{token}"
        _rights(trial, nodes, as_root)
        _encryption(trial, as_root)
    del os.environ["RAFTSTATE_URL"], os.environ["RAFTSTATE_TOKEN"]
    _tls(trial)


def _add_user(arguments: str) -> str:
    return json.loads(shell.run(f"raftstate user add {arguments} --json"))["token"]


def _rights(trial: Trial, nodes: Nodes, as_root: str) -> None:
    shell.run("raftstate role set app 'rw app/'")
    token = _add_user("app --role app")
    as_app = f"etcdctl --user app:{token}"
    trial.shows("no password", "etcdctl get secret", _ANONYMOUS)
    trial.shows("a wrong one", f"etcdctl --user root:{token} get secret", "authentication failed")
    own = f"{as_app} put app/1 v; {as_app} get app/ --prefix; {as_app} lock app/l echo locked"
    trial.shows("own keys", own, "^OK app/1 v locked$")
    for command in _FORBIDDEN:
        trial.shows(f"not {command}", f"{as_app} {command}", _DENIED)
    txn = 'value("secret") = "1"\n\n\n'
    trial.shows("no compare of others' keys", f"{as_app} txn <<<'{txn}'", _DENIED)
    read = f"curl -sS http://{nodes.gateways[0]}/v3/kv/range -d '{_SECRET}'"
    trial.shows("JSON", f"{read}; {read} -H 'Authorization: {token}'", f"{_ANONYMOUS}.*{_DENIED}")
    trial.shows("no status without a user", "etcdctl endpoint status", _ANONYMOUS)

    watch = shell.Program("watch", f"{as_app} watch app/ --prefix --rev 1")
    trial.will_show("a watch", watch.output, "app/1")
    with trial.test("it ends with its right"):
        shell.run(f"raftstate role set app 'rw other/'; {as_root} put app/late v")
        watch.wait_for(_DENIED)
        assert "app/late" not in watch.output()


def _encryption(trial: Trial, as_root: str) -> None:
    shell.run("raftstate queue add q '{}'")
    count = f"{as_root} get '' --prefix --keys-only | grep -ac '^[[:cntrl:]]'"
    trial.shows("models' keys are ordinary keys", count, "^[1-9]")
    shell.run(f"{as_root} del '' --prefix; RAFTSTATE_KEYS=$(raftstate keys new) raftstate keys init")
    trial.shows("an encrypted store takes no clear text", f"{as_root} put k v", "is encrypted")
    trial.shows(
        "its keys survive a delete of all", f"{as_root} del '' --prefix; {count}", r"Error.* [1-9]\d*$"
    )


def _tls(trial: Trial) -> None:
    shell.run("raftstate certs init; raftstate certs issue n1 --host 127.0.0.1; raftstate certs issue app")
    anonymous = "--cacert certs/ca.crt"
    certified = f"{anonymous} --cert certs/app/tls.crt --key certs/app/tls.key"
    with raftstate_nodes(1, trial.folder / "tls-node.log", tls=trial.folder / "certs/n1") as nodes:
        shell.point_etcdctl_at([f"https://{nodes.endpoints[0]}"])
        trial.shows("TLS", f"etcdctl {certified} put secret v", "^OK$")
        read = f"curl -sS https://{nodes.gateways[0]}/v3/kv/range -d '{_SECRET}'"
        trial.shows("TLS and JSON", f"{read} {certified}", '"dg=="')
        trial.shows("not without a certificate", f"{read} {anonymous}", "^curl:")
