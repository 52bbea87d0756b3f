"""etcdctl's commands. They start on an empty store, and each builds on the revisions before it."""

from __future__ import annotations

from tests.etcd_api import shell
from tests.etcd_api.nodes import Nodes
from tests.etcd_api.shell import Program
from tests.etcd_api.trial import Trial
from tests.support.waiting import until

NEEDS = ("etcdctl",)


def run(trial: Trial) -> None:
    with trial.nodes() as nodes:
        shell.point_etcdctl_at(nodes.endpoints)
        _keys(trial)
        _history(trial)
        _leases(trial)
        _recipes(trial, nodes)
        _administration(trial, nodes)
        trial.shows("a lease of a week", "etcdctl lease grant 604800", "granted with TTL")
        trial.shows("a key of 600 bytes", f"etcdctl put {'k' * 600} v", "^OK$")


def _keys(trial: Trial) -> None:
    trial.shows("an empty store's revision", "etcdctl get a -w json", '"revision":1,')
    puts = "etcdctl put a 1; etcdctl put a 2 --prev-kv; etcdctl put b 0"
    trial.shows("put, get", f"{puts}; etcdctl get a", "^OK OK a 1 OK a 2$")
    trial.shows("the past", "etcdctl get a --rev 2", "^a 1$")
    trial.shows("the future", "etcdctl get a --rev 99", "future revision")
    trial.shows("limit and count", "etcdctl get '' --prefix --limit 1 -w json", '"more":true,"count":2')
    trial.shows("sort", "etcdctl get a --from-key --sort-by VALUE", "^b 0 a 2$")
    txn = 'value("a") = "2"\n\nput c 3\nget c\n\ndel a\n'
    trial.shows("txn", f"etcdctl txn <<<'{txn}'", "^SUCCESS OK c 3$")
    trial.shows("del", "etcdctl del c --prev-kv", "^1 c 3$")


def _history(trial: Trial) -> None:
    watch = Program("watch", "etcdctl watch -i")
    watch.type("watch a --rev 1 --prev-kv")
    trial.will_show("watch", watch.output, "^PUT a 1 PUT a 1 a 2$")
    watch.type("progress")
    trial.will_show("progress", watch.output, "progress notify: 6$")
    compact = "etcdctl compaction 4 --physical; etcdctl get a --rev 2"
    trial.shows("compaction", compact, "compacted revision 4.*has been compacted")
    # As in etcd, a node that has not applied the compaction yet would serve the watch. A read waits for that.
    read_all = "for each in ${ETCDCTL_ENDPOINTS//,/ }; do ETCDCTL_ENDPOINTS=$each etcdctl get a; done"
    trial.shows("a compacted watch", f"{read_all}; etcdctl watch a --rev 2", "has been compacted")


def _leases(trial: Trial) -> None:
    lease = shell.run("etcdctl lease grant 600").split()[1]
    trial.shows(
        "ignore-value, ignore-lease",
        f"etcdctl put a --ignore-value --lease {lease}; etcdctl get a;"
        f"etcdctl put a 5 --ignore-lease; etcdctl lease timetolive {lease} --keys",
        r"^OK a 2 OK .*keys\(\[a\]\)",
    )
    renew = f"etcdctl lease keep-alive --once {lease}"
    trial.shows("keep-alive, list", f"{renew}; etcdctl lease list", rf"TTL\(600\).*{lease}")
    trial.shows("revoke", f"etcdctl lease revoke {lease}; etcdctl get a", "revoked$")
    lease = shell.run("etcdctl lease grant 8").split()[1]
    shell.run(f"etcdctl put short 1 --lease {lease}")
    trial.will_show("expiry", "etcdctl get short", "^$")


def _recipes(trial: Trial, nodes: Nodes) -> None:
    increment = "etcdctl lock l -- sh -c 'n=$(cat count); sleep 0.1; echo $((n + 1)) >count'"
    contend = f"echo 0 >count; for _ in $(seq 8); do {increment} & done; wait; cat count"
    trial.shows("lock, 8 contenders", contend, "^8$")

    first = Program("first", "etcdctl elect e one")
    trial.will_show("elect", first.output, " one$")
    with trial.test("elect, successor"):
        Program("second", "etcdctl elect e two")
        observer = Program("observer", "etcdctl elect e --listen")
        observer.wait_for("\none\n")
        first.process.terminate()
        observer.wait_for("\ntwo\n")

    with trial.test("make-mirror"):
        shell.run("etcdctl put from/1 x")
        Program("mirror", f"etcdctl make-mirror --prefix from/ --dest-prefix to/ {nodes.endpoints[0]}")
        until(lambda: shell.run("etcdctl get to/1"))
        shell.run("etcdctl put from/2 y")
        until(lambda: shell.run("etcdctl get to/ --prefix").split() == ["to/1", "x", "to/2", "y"])


def _administration(trial: Trial, nodes: Nodes) -> None:
    # With a variable, some versions of etcdctl refuse the commands that connect twice.
    etcdctl = 'env -i "$(command -v etcdctl)" --command-timeout 60s --dial-timeout 60s --endpoints'
    at_all, at_one = f"{etcdctl} {','.join(nodes.endpoints)}", f"{etcdctl} {nodes.endpoints[0]}"
    trial.shows("member list", f"{at_all} member list", "( started.*){3}")
    trial.shows("endpoint health", f"{at_all} endpoint health --cluster", "(is healthy.*){3}")
    trial.shows("endpoint status", f"{at_all} endpoint status", "true")
    trial.shows("alarm list", f"{at_all} alarm list", "^$")
    trial.shows("defrag", f"{at_all} defrag", "(Finished.*){3}")
    follower = shell.run(f"{etcdctl} {nodes.endpoints[nodes.leader() - 1]} endpoint status").split(", ")[1]
    trial.shows("move-leader", f"{at_all} move-leader {follower}", "transferred")
    trial.shows("endpoint hashkv", f"{at_all} endpoint hashkv", "^127")
    trial.shows("snapshot save", f"{at_one} snapshot save snapshot.db", "Snapshot saved")
    trial.shows("user list", f"{at_all} user list", "^$")
