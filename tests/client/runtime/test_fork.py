"""Parent and child both go on with a client after a fork. Locks and claims stay the parent's."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator

import pytest

import raftstate
from raftstate.cli.cluster import certs
from raftstate.encryption.keyring import new_master_key
from raftstate.supervisor import LocalCluster
from tests.support.etcd_server import EtcdServer, needs_etcd

pytestmark = pytest.mark.processes

BOTH_GO_ON = """
import os, sys, raftstate
store = raftstate.connect(sys.argv[1], timeout=60)
chat = store.conversation("chat")
chat.append("before")
with store.lock("l") as lock, store.workflow("w").claim() as run, store.lease(60) as lease:
    child = os.fork()
    chat.append("child" if child == 0 else "parent")
    if child == 0:
        with store.watch("k") as watch:
            store.put("k", b"1")
            assert watch.next(60).value == b"1"
        refused = []
        for call in (lock.check, lock.release, lease.revoke, lambda: run.checkpoint(1),
                     store.lock("l", timeout=0).acquire, lambda: store.get("k", revision=10**9)):
            try:
                call()
            except raftstate.RaftstateError as error:
                refused.append(type(error).__name__)
        print(*refused)
        sys.exit()  # through the ends of all blocks
    assert os.waitpid(child, 0)[1] == 0
    assert store.txn().when(lock.held()).then(raftstate.Put("held", b"", lease=lease)).commit().succeeded
    run.checkpoint(2)
print(*sorted(message.content for message in chat.messages()))
"""


@pytest.fixture(
    params=[
        "folder",
        "node",
        pytest.param("node without streams", marks=pytest.mark.gate),
        pytest.param("etcd", marks=[needs_etcd, pytest.mark.gate]),
    ]
)
def url(request, tmp_path, monkeypatch) -> Iterator[str]:
    if request.param == "folder":
        yield f"embedded:{tmp_path}"
    elif request.param == "etcd":
        with EtcdServer(tmp_path) as server:
            yield server.url
    else:
        if request.param == "node without streams":
            monkeypatch.setenv("RAFTSTATE_LISTEN_STREAMS", "off")
        with LocalCluster(tmp_path, nodes=1, port=0) as cluster:
            yield cluster.url


def run(program: str, url: str) -> list[str]:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program, url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


def test_parent_and_child_both_go_on(url):
    assert run(BOTH_GO_ON, url) == [
        "LockLostError FailedPreconditionError FailedPreconditionError ConflictError WaitTimeoutError"
        " OutOfRangeError",
        "before child parent",
    ]


DAEMON = """
import os, sys, raftstate
store = raftstate.connect(sys.argv[1], timeout=60)
store.put("k", b"parent")
reading, writing = os.pipe()
if os.fork():
    os.read(reading, 1)
    os._exit(0)  # as if killed
store.put("k", b"child")
parent = os.getppid()
os.write(writing, b"1")
while os.getppid() == parent:
    store.get("k")
store.put("k", b"orphan")
print(store.get("k").version)
"""


@pytest.mark.gate
def test_a_child_of_the_host_goes_on_when_the_host_has_died(tmp_path):
    assert run(DAEMON, f"embedded:{tmp_path}") == ["3"]
    assert not (tmp_path / "data" / "socket").exists()  # the process that it started has ended with it
    with raftstate.connect(f"embedded:{tmp_path}") as store:
        assert store.get("k").value == b"orphan"


RESTART = """
import os, sys, raftstate
store = raftstate.connect(sys.argv[1], timeout=60)
store.put("k", b"parent")
if os.fork():
    sys.exit(os.wait()[1])
with store.watch("k") as watch:
    store.put("k", b"before")
    print(flush=True)
    input()
    store.put("k", b"after")
    print(watch.next(60).value, watch.next(60).value)
"""


@pytest.mark.gate
def test_a_child_finds_a_node_that_has_restarted(tmp_path):
    with LocalCluster(tmp_path, nodes=1, port=0) as cluster:
        command = [sys.executable, "-c", RESTART, cluster.url]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
            program.stdout.readline()
            cluster.kill("n1")
            cluster.restart("n1")
            assert program.communicate("\n", timeout=120)[0] == "b'before' b'after'\n"


OTHER_LIBRARY = """
import os, sys, grpc, raftstate
store = raftstate.connect(sys.argv[1], timeout=30)
channel = grpc.insecure_channel(store.endpoints[0], [("grpc.enable_http_proxy", 0)])
grpc.channel_ready_future(channel).result()
if os.fork():
    sys.exit(os.wait()[1] != 0)
print(store.put("k", b"child").revision > 0, flush=True)
os._exit(0)
"""


@pytest.mark.gate
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the names of threads")
def test_a_child_goes_on_when_another_library_has_used_grpc_in_the_parent(tmp_path):
    with LocalCluster(tmp_path, nodes=1, port=0) as cluster:
        assert run(OTHER_LIBRARY, cluster.url) == ["True"]


CHANGED_GRPCLIB = """
import os, sys, grpclib.client, raftstate
del grpclib.client.Stream._end_done
store = raftstate.connect(sys.argv[1], timeout=30)
store.put("k", b"parent")
if os.fork():
    sys.exit(os.wait()[1] != 0)
for call in (lambda: store.get("k"), lambda: store.put("k", b"child"), lambda: store.watch("k").next(30)):
    try:
        call()
    except raftstate.ConfigError as error:
        print(str(error).partition(",")[0], flush=True)
os._exit(0)
"""


@pytest.mark.gate
def test_each_call_of_a_child_names_what_grpclib_lacks(tmp_path):
    with LocalCluster(tmp_path, nodes=1, port=0) as cluster:
        assert run(CHANGED_GRPCLIB, cluster.url) == ["raftstate needs grpclib.client.Stream._end_done"] * 3


CLOSED_DAEMON = """
import os, sys, raftstate
os.chdir(sys.argv[1])
os.environ.update(RAFTSTATE_TOKEN_FILE="token", RAFTSTATE_KEYS_FILE="keys")
store = raftstate.connect(open("url").read(), tls=os.path.abspath("certs/n1"), timeout=60)
store.put("k", b"parent")
if os.fork():
    sys.exit(os.wait()[1] != 0)
os.chdir("/")
with store.watch("k") as watch:
    store.put("k", store.get("k").value + b", child")
    print(watch.next(60).value)
"""


@pytest.mark.gate
def test_a_daemon_keeps_its_certificates_token_and_keys_in_another_directory(tmp_path):
    certs.init(tmp_path / "certs")
    certs.issue("n1", ["127.0.0.1"], tmp_path / "certs")
    (tmp_path / "token").write_text("any")
    (tmp_path / "keys").write_text(new_master_key("first"))
    (tmp_path / "keys").chmod(0o600)
    with LocalCluster(tmp_path / "c", nodes=1, port=0, tls=tmp_path / "certs" / "n1") as cluster:
        (tmp_path / "url").write_text(cluster.endpoints[0])
        assert run(CLOSED_DAEMON, str(tmp_path)) == ["b'parent, child'"]


DJANGO = """
import os, signal, sys, threading, raftstate
from django.conf import settings
from raftstate.integrations import django_client
settings.configure(RAFTSTATE={"URL": sys.argv[1]})
connect, connecting = raftstate.connect, threading.Event()
raftstate.connect = lambda **options: (connecting.set(), threading.Event().wait())
threading.Thread(target=django_client.client, daemon=True).start()
connecting.wait()
raftstate.connect = connect
if os.fork():
    sys.exit(os.wait()[1] != 0)
signal.alarm(30)
print(django_client.client().get("k"))
"""


@pytest.mark.gate
def test_a_child_gets_django_s_client_while_a_thread_of_the_parent_connects(tmp_path):
    pytest.importorskip("django")
    assert run(DJANGO, f"embedded:{tmp_path}") == ["None"]
