"""Creates the stored files of a release. Run it with that release, from a checkout of its commit:

    git worktree add ../old COMMIT && make -C ../old setup
    (cd ../old && .venv/bin/pip install -c constraints.txt \\
      -e '.[backup,claude-agent-sdk,django,fastmcp,langgraph,openai-agents,pydantic-ai]')
    ../old/.venv/bin/python tests/compat/make_data.py tests/compat/COMMIT

It writes these files into that folder:

    embedded.tar.xz    an embedded store that was closed
    killed.tar.xz      an embedded store whose process was killed with SIGKILL between two writes
    cluster.tar.xz     three nodes: n3 has installed a snapshot after a long absence; n2 was killed, and lacks
                       the last writes; n1 and n3 were stopped
    backup.tar.xz      a backup of the embedded store: a full copy, and changes after it
    users.tar.xz       a backup with users and roles, and their tokens
    export.tar.xz      an export of the embedded store, with the chats of the agent frameworks
    etcd.json          the rows of an etcd, where some of the same things are stored
    held.json          what the release itself reads from a copy of each
    frameworks.json    for each agent framework: what a program finds that continues on a copy of the embedded
                       store
    offer.json         what the release offers to programs: names, commands, settings, ... Only the oldest
                       release whose manual we keep to has this file
    classes.json       the paths by which pickles find the public classes
    values.json        a pickle of each kind of value that programs get from a store or give to it

`with_keys` makes the files that have wrapped keys, `with_models` those with data of every model,
`with_waits` those with plain jobs that wait, `with_typed` those with typed jobs, `with_lasting` those
with labels, rounds and chats, `with_cancels` those with held and cancelled jobs, and `with_interrupted` those
with interrupted steps and warnings.

This also needs an etcd on PATH. Archives that exist already are kept, and only the JSON files are written
again. The cluster has fixed ports, so its settings can stay unchanged. These ports are outside the ranges for
outgoing connections and for clusters on free ports.
"""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import frameworks
import grpc
import held
import offer
import runs
import values

import raftstate
from raftstate.pb.v1 import kv_pb2, kv_pb2_grpc, session_pb2, session_pb2_grpc
from raftstate.supervisor import LocalCluster

# After the import of raftstate, which must be the release's.
sys.path.append(str(Path(__file__).parents[2]))
from tests.support.etcd_server import EtcdServer

CLUSTER_PORT = 32_101
DAY_S = 86_400.0
LONGEST_KEY_BYTES = 2_048
YEAR_S = 365 * DAY_S


def main() -> None:
    """Run as the module's docstring describes."""
    if sys.argv[1] == "--until-killed":
        write_until_killed(sys.argv[2])
    target = Path(sys.argv[1]).absolute()
    target.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        made = {
            "embedded": make_embedded,
            "killed": make_killed,
            "cluster": make_cluster,
            "backup": make_backup,
            "users": make_backup_with_users,
            "export": partial(make_export, target / "embedded.tar.xz"),
        }
        for name, make in made.items():
            if not (target / f"{name}.tar.xz").exists():
                make(Path(scratch) / name)
                # GNU tar can store sparse files, such as LMDB's files and a node's disk reserve.
                archive = ["tar", "--sparse", "--owner=0", "--group=0", "--numeric-owner", "-C", scratch]
                subprocess.run([*archive, "-I", "xz -9e", "-cf", target / f"{name}.tar.xz", name], check=True)
    with tempfile.TemporaryDirectory() as scratch:
        describe(target, Path(scratch))


def describe(target: Path, scratch: Path) -> None:
    """Write the JSON files: the contents of the archives, and what the release offers."""
    contents: dict[str, Any] = {}
    for name in ("embedded", "killed"):
        folder = held.unpack(target / f"{name}.tar.xz", scratch)
        with raftstate.connect(held.with_history(folder)) as client:
            contents[name] = held.read(client)
    folder = held.unpack(target / "embedded.tar.xz", scratch / "values")
    with raftstate.connect(f"embedded:{folder}") as client:
        (target / "values.json").write_text(offer.as_text(values.pickled(client)) + "\n")
    contents["backup"] = held.restored(target / "backup.tar.xz", scratch)
    folder = held.unpack(target / "cluster.tar.xz", scratch)
    with runs.started("dev", "--data", str(folder)) as announced:
        url = ",".join(announced["endpoints"])
        with held.as_owner(announced["endpoints"][0], folder / "n1") as client:
            contents["cluster"] = held.read(client)
        node = held.unpack(target / "cluster.tar.xz", scratch / "stopped") / "n1"
        ran = {"dev": runs.shape([announced]), **runs.run_all(url, folder / "n1", node)}
    (scratch / "etcd").mkdir()
    rows, contents["etcd"] = etcd_rows(scratch / "etcd")
    (target / "etcd.json").write_text(json.dumps(rows) + "\n")
    url = f"embedded:{held.unpack(target / 'embedded.tar.xz', scratch / 'continued')}"
    continued = {package: {"found": program(url)} for package, program in frameworks.PROGRAMS.items()}
    (target / "frameworks.json").write_text(offer.as_text(continued) + "\n")
    (target / "classes.json").write_text(offer.as_text(offer.classes()) + "\n")
    (target / "held.json").write_text(offer.as_text(contents) + "\n")
    (target / "offer.json").write_text(
        offer.as_text({**offer.everything(), "runs": ran, "demo": runs.demo()}) + "\n"
    )


def fill(client: raftstate.Client) -> None:
    """Write data of many kinds into a store."""
    for number in range(20):
        client.put(f"jobs/{number}", b"queued")
    client.compact(client.put("jobs/0", b"running").revision)
    for number in range(40):
        client.put("counter", b"%d" % number)
    client.delete("jobs/1")
    client.delete("jobs/1", prefix=True)
    client.put("jobs/1", b"again")
    client.put("large", b"0123456789abcdef" * 20_000)
    client.txn().when(raftstate.where("jobs/2").value == b"queued").then(
        raftstate.Put("jobs/2", b"done"), raftstate.Put("results/2", b"42"), raftstate.Delete("jobs/3")
    ).commit()
    lease = client.lease(DAY_S).grant()
    client.put("workers/a", b"alive", lease=lease)
    client.put("workers/b", b"alive", lease=lease)
    gone = client.lease(DAY_S).grant()
    client.put("workers/c", b"alive", lease=gone)
    gone.revoke()
    client.lock("report", ttl=DAY_S).acquire()
    workflow = client.workflow(held.WORKFLOW)
    noise = random.Random(1)
    weights = [noise.randrange(1_000_000) for _ in range(1_000)]
    for step in range(4):
        weights[step] = step
        workflow.checkpoint({"step": step, "weights": weights}, metadata={"loss": 1 / (step + 1)})
    fill_state(client)
    fill_to_the_limits(client)
    client.put("last", b"one")


def fill_to_the_limits(client: raftstate.Client) -> None:
    """Write the longest keys, which differ only in their last byte. One has a lease of a year."""
    stem = b"longest/".ljust(LONGEST_KEY_BYTES - 1, b"k")
    client.put(stem, b"one byte shorter")
    for last in (b"\x00", b"a", b"b", b"\xff"):
        client.put(stem + last, b"first")
    client.put(stem + b"a", b"second")
    client.delete(stem + b"b")
    client.put(stem + b"c", b"for a year", lease=client.lease(YEAR_S).grant())
    client.put(stem[:480], b"the longest key that a table holds as it is")
    client.put(b"\xff" * LONGEST_KEY_BYTES, b"the last of all keys")


def fill_state(client: raftstate.Client) -> None:
    """Write steps, events and conversations, with all that they can have."""
    with client.workflow(held.WORKFLOW).claim() as run:
        run.step("load", list, "abc")
        run.events.append("loaded", {"count": 3})
        run.checkpoint({"step": "end"}, tag="end")
    client.workflow(held.WORKFLOW).fork("fork", tag="end")
    chat = client.conversation("chat", owner="ann")
    for number in range(3):
        chat.append({"role": "user", "content": f"question {number}"}, id=f"m{number}", pending=True)
    chat.append({"role": "assistant", "content": "answer"}, id="a0", answers="m0")
    chat.edit("m1", {"role": "user", "content": "another question"})
    chat.fork("other chat", after="a0")


def add_user(client: raftstate.Client) -> None:
    """Add a user with a role, as the owner of a node. The cluster stays open."""
    client.set_role("writer", ["rw jobs/", "r \\x00"])
    client.add_user("ann", ["writer"])


def make_embedded(folder: Path) -> None:
    """Make a store, and close it."""
    with raftstate.connect(f"embedded:{folder}") as client:
        fill(client)
        add_user(client)
    for program in frameworks.PROGRAMS.values():
        program(f"embedded:{folder}")


def make_backup(folder: Path) -> None:
    """Fill a store, back it up, write more, and back up the changes."""
    url = f"embedded:{folder.with_name('backed-up')}"
    for fill_more in (fill, lambda client: client.put("last", b"two")):
        with raftstate.connect(url) as client:
            fill_more(client)
        subprocess.run([*runs.COMMAND, "backup", folder, "--url", url], check=True)


def make_backup_with_users(folder: Path) -> None:
    """Back up a closed store with its users. Then write more, give bob a second token, and back up again."""
    url = f"embedded:{folder.with_name('closed')}"
    command = [*runs.COMMAND, "backup", folder / "backup", "--url", url, "--with-users"]
    with raftstate.connect(url) as client:
        client.put("jobs/1", b"first")
        client.set_role("jobs", ["rw jobs/", r"r \xff\x00"])
        tokens = [client.add_user("bob", ["jobs"]), client.add_user("ann", ["admin"])]
    subprocess.run(command, check=True)
    with raftstate.connect(url) as client:
        client.put("jobs/1", b"second")
        tokens.append(client.rotate_token("bob", keep=True))
    subprocess.run(command, check=True)
    (folder / "tokens.json").write_text(json.dumps(tokens))


def make_export(embedded: Path, folder: Path) -> None:
    """Export a copy of the stored embedded store."""
    folder.mkdir()
    url = f"embedded:{held.unpack(embedded, folder.with_name('exported'))}"
    subprocess.run([*runs.COMMAND, "export", folder / "export.jsonl", "--chats", "--url", url], check=True)


def make_killed(folder: Path) -> None:
    """Make a store, and kill its process."""
    ended = subprocess.run([sys.executable, __file__, "--until-killed", folder], check=False)
    assert ended.returncode == -signal.SIGKILL, ended


def write_until_killed(folder: str) -> None:
    """Fill a store, close it, open it again, write more, and kill this process."""
    make_embedded(Path(folder))
    client = raftstate.connect(f"embedded:{folder}")
    for number in range(50):
        client.put(f"after/{number % 7}", b"%d" % number)
    os.kill(os.getpid(), signal.SIGKILL)


def etcd_rows(scratch: Path) -> tuple[list[list[str]], dict[str, Any]]:
    """Write into an etcd. Return its pairs in the order of their last changes, and what they mean."""
    with EtcdServer(scratch) as server, raftstate.connect(server.url) as client:
        client.put("jobs/1", b"queued")
        client.workflow(held.WORKFLOW).checkpoint({"step": 1, "weights": [*range(50)]})
        fill_state(client)
        pairs = sorted(client.scan(), key=lambda pair: pair.mod_revision)
        return [[pair.key.hex(), pair.value.hex()] for pair in pairs], held.read_state(client)


def make_cluster(folder: Path) -> None:
    """Make the cluster of three nodes."""
    with LocalCluster(folder, port=CLUSTER_PORT) as cluster, raftstate.connect(cluster.url) as client:
        fill(client)
        with held.as_owner(cluster.endpoints[0], folder / "n1") as owner:
            add_user(owner)
        cluster.kill("n3")
        client.put("secret", b"to be erased")
        # An erase cuts the log, so n3 needs a snapshot when it is back.
        erased = client.erase("secret")
        while sum(member.state == "done" for member in client.erase_progress(erased)) < 2:
            pass
        cluster.restart("n3")
        while any(member.state != "done" for member in client.erase_progress(erased)):
            pass
        write_in_session(cluster.endpoints[0], client)
        cluster.kill("n2")
        for number in range(30):
            client.put(f"after/{number % 7}", b"%d" % number)
        assert "snapshot installed" in (folder / "n3" / "node.log").read_text(), "n3 must install a snapshot"
    for log in folder.glob("*/node.log"):
        log.unlink()


def write_in_session(endpoint: str, client: raftstate.Client) -> None:
    """Put a key over plain gRPC, in a session that lasts a day.

    The request is stored as a value, so that a test can send it again.
    """
    with grpc.insecure_channel(endpoint) as channel:
        opened = session_pb2_grpc.SessionStub(channel).Register(
            session_pb2.RegisterRequest(nonce=random.getrandbits(64), ttl_ms=86_400_000), timeout=10
        )
        context = kv_pb2.WriteContext(session=opened.session, serial=1, floor=1)
        request = kv_pb2.PutRequest(key=b"in-session", value=b"once", context=context)
        kv_pb2_grpc.KVStub(channel).Put(request, timeout=10)
    client.put("in-session/request", request.SerializeToString())


if __name__ == "__main__":
    main()
