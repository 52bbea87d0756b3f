"""A node within this process has the same calls, errors and durability, without a port."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import raftstate
from raftstate.config.folder import settings_alone
from raftstate.config.sources import load_settings
from raftstate.engines.embedded import open_node
from raftstate.errors import (
    ClosedError,
    ConfigError,
    DeadlineError,
    FailedPreconditionError,
    InvalidArgumentError,
    OutOfRangeError,
)
from raftstate.supervisor import LocalCluster
from tests.support.waiting import until


@pytest.fixture
def url(tmp_path: Path) -> str:
    return f"embedded:{tmp_path / 's'}"


def run(program: str, *arguments: object, input: str | None = None) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", program, *map(str, arguments)]
    return subprocess.run(command, input=input, capture_output=True, text=True, timeout=30, check=False)


def listening_sockets() -> set[str]:
    own = set()
    for descriptor in os.listdir("/proc/self/fd"):
        try:
            own.add(os.readlink(f"/proc/self/fd/{descriptor}"))
        except OSError:
            continue
    listening = set()
    for table in ("tcp", "tcp6"):
        for line in Path(f"/proc/net/{table}").read_text().splitlines()[1:]:
            fields = line.split()
            if fields[3] == "0A":
                listening.add(f"socket:[{fields[9]}]")
    return own & listening


@pytest.mark.gate
def test_an_embedded_store_has_the_calls_of_a_cluster(store: raftstate.Client) -> None:
    assert store.put("a", b"1").revision == 2
    found = store.get("a")
    assert found is not None
    assert (found.value, found.version) == (b"1", 1)
    assert store.delete("a").deleted == 1
    store.put_many((f"k/{number:03}", b"v") for number in range(200))
    assert store.range(prefix="k/", count_only=True).count == 200
    [node] = store.status()
    assert (node.role, node.name, node.keys) == ("leader", "n1", 200)


def test_an_embedded_store_has_the_errors_of_a_cluster(store: raftstate.Client) -> None:
    with pytest.raises(InvalidArgumentError):
        store.put("", b"1")
    with pytest.raises(OutOfRangeError):
        store.get("a", revision=1_000)


@pytest.mark.gate
async def test_an_async_client_can_use_the_node_from_another_loop(url: str) -> None:
    async with raftstate.connect_async(url) as store:
        await asyncio.gather(*(store.put(f"k/{number}", b"v") for number in range(1_000)))
        assert (await store.range(prefix="k/", count_only=True)).count == 1_000


def test_watches_and_transactions_work_without_a_socket(store: raftstate.Client) -> None:
    with store.watch(prefix="jobs/") as events:
        done = (
            store.txn()
            .when(raftstate.where("jobs/1").missing())
            .then(raftstate.Put("jobs/1", b"queued"), raftstate.Put("jobs/2", b"queued"))
            .commit()
        )
        assert done.succeeded
        seen = [events.next(timeout=5), events.next(timeout=5)]
        assert [(event.kind, event.key, event.revision) for event in seen] == [
            ("put", b"jobs/1", done.revision),
            ("put", b"jobs/2", done.revision),
        ]
        with pytest.raises(DeadlineError):
            events.next(timeout=0.05)


def test_a_lease_is_kept_alive_and_ends_with_its_block(store: raftstate.Client) -> None:
    with store.lease(2) as lease:
        store.put("alive", b"1", lease=lease)
        assert store.get("alive") is not None
    assert store.get("alive") is None


@pytest.mark.gate
def test_no_port_is_open_by_default(tmp_path: Path) -> None:
    before = listening_sockets()
    with raftstate.connect(f"embedded:{tmp_path / 's'}") as store:
        store.put("a", b"1")
        assert listening_sockets() == before


@pytest.mark.gate
def test_a_port_is_open_on_request(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "c", nodes=1, port=0) as cluster:
        address = cluster.endpoints[0]  # free once the cluster is stopped
    with raftstate.connect(f"embedded:{tmp_path / 's'}?listen={address}") as store:
        store.put("a", b"1")
        with raftstate.connect(address) as outside:
            found = outside.get("a")
            assert found is not None
            assert found.value == b"1"


def test_clients_of_one_process_share_the_node(url: str) -> None:
    with raftstate.connect(url) as one:
        with raftstate.connect(url) as other:
            other.put("a", b"1")
        assert one.get("a") is not None
        with pytest.raises(ClosedError):
            other.get("a")


@pytest.mark.gate
def test_written_data_survive_a_restart(url: str) -> None:
    for number in range(3):
        with raftstate.connect(url) as store:
            assert store.range(count_only=True).count == number
            store.put(f"k{number}", b"v")


@pytest.mark.gate
def test_the_node_stops_cleanly_and_silently_at_the_end_of_the_process(url: str, tmp_path: Path) -> None:
    program = "import sys, raftstate\nstore = raftstate.connect(sys.argv[1])\nstore.put('a', b'1')\n"
    ended = run(program, url)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "", "")
    assert (tmp_path / "s" / "data" / "clean-stop").exists()
    with raftstate.connect(url) as store:
        assert store.get("a") is not None


@pytest.mark.gate
def test_an_async_client_that_was_not_closed_also_stops_cleanly(url: str, tmp_path: Path) -> None:
    program = (
        "import asyncio, sys, raftstate\n"
        "async def main():\n"
        "    store = raftstate.connect_async(sys.argv[1])\n"
        "    await store.put('a', b'1')\n"
        "asyncio.run(main())\n"
    )
    ended = run(program, url)
    assert (ended.returncode, ended.stdout) == (0, "")
    assert (tmp_path / "s" / "data" / "clean-stop").exists()


@pytest.mark.slow
def test_a_directory_of_several_voters_is_refused(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "c", nodes=3, port=0)
    with cluster:
        pass
    with pytest.raises(FailedPreconditionError, match=r"cluster with 3 voters.*raftstate serve"):
        raftstate.connect(f"embedded:{tmp_path / 'c' / 'n1'}")


def test_a_directory_with_other_files_is_refused_and_left_unchanged(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").write_text("mine")
    with pytest.raises(FailedPreconditionError, match=r"thesis\.txt"):
        raftstate.connect(f"embedded:{tmp_path}")
    assert os.listdir(tmp_path) == ["thesis.txt"]


@pytest.mark.parametrize(
    "url", ["embedded:", "embedded:d?", "embedded:d?port=1", "embedded:d?listen=nowhere"]
)
def test_an_invalid_url_is_refused(url: str) -> None:
    with pytest.raises(ConfigError):
        raftstate.connect(url)


def test_a_file_can_t_be_the_folder_of_a_node(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("mine")
    with pytest.raises(ConfigError, match="is a file, not the folder of a node"):
        raftstate.connect(f"embedded:{tmp_path / 'file'}")


def test_an_embedded_store_has_no_status_of_other_endpoints(store: raftstate.Client) -> None:
    with pytest.raises(InvalidArgumentError, match="an embedded store has only one node"):
        store.status("127.0.0.1:1")
    [node] = store.status(store.endpoints[0])
    assert node.name == "n1"


def test_a_closed_client_can_t_be_entered(url: str) -> None:
    store = raftstate.connect(url)
    store.close()
    with pytest.raises(ClosedError, match="connect again"), store:
        pass


def test_a_crash_between_writing_the_settings_and_the_data_is_harmless(tmp_path: Path, url: str) -> None:
    settings_alone(tmp_path / "s", {})  # a process that is killed at this point leaves the folder like this
    with raftstate.connect(url) as store:
        store.put("a", b"1")


def test_a_store_without_its_data_is_not_started_as_a_new_one(tmp_path: Path, url: str) -> None:
    with raftstate.connect(url) as store:
        store.put("a", b"1")
    (tmp_path / "s" / "data").rename(tmp_path / "elsewhere")
    with pytest.raises(FailedPreconditionError, match="holds no data of node n1"):
        raftstate.connect(url)


@pytest.mark.slow
def test_processes_that_create_a_store_at_once_agree_on_its_settings(tmp_path: Path, url: str) -> None:
    program = (
        "import sys, raftstate\nsys.stdin.readline()\n"
        "with raftstate.connect(sys.argv[1]) as store: store.put('by', b'me')\n"
    )
    racers = [
        subprocess.Popen(
            [sys.executable, "-c", program, url], stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        for _ in range(3)
    ]
    for racer in racers:
        assert racer.stdin is not None
        racer.stdin.write("\n")
        racer.stdin.flush()
    ended = [racer.communicate(timeout=30)[1] for racer in racers]
    assert [racer.returncode for racer in racers].count(0) >= 1
    assert all(not told or "is in use by process" in told for told in ended), ended
    settings = load_settings(tmp_path / "s" / "node.toml")
    with raftstate.connect(url) as store:
        [node] = store.status()
    assert node.cluster_id == settings.cluster.cluster_id


@pytest.mark.gate
def test_many_threads_can_share_the_node(store: raftstate.Client) -> None:
    def work(number: int) -> None:
        for turn in range(20):
            store.put(f"t/{number}/{turn}", b"v")

    threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert store.range(prefix="t/", count_only=True).count == 160


def test_a_client_can_be_closed_twice_and_then_refuses_calls(url: str) -> None:
    store = raftstate.connect(url)
    store.close()
    store.close()
    with pytest.raises(ClosedError):
        store.put("a", b"1")
    node = open_node(url)
    node.release()
    with pytest.raises(ClosedError, match="was stopped"):
        node.check()


@pytest.mark.gate
def test_an_erased_key_leaves_no_trace_in_the_directory(tmp_path: Path, store: raftstate.Client) -> None:
    secret = b"zQ7y-secret-"

    def files() -> list[str]:
        return [path.name for path in tmp_path.rglob("*") if path.is_file() and secret in path.read_bytes()]

    for size in (1, 500, 20_000):
        store.put(secret, secret * size)
    assert files()
    erased = store.erase(secret)
    until(lambda: store.erase_progress(erased)[0].state == "done")
    assert files() == []
    assert store.defragment("n1") > 0


def test_an_embedded_node_opens_no_port_for_metrics(tmp_path: Path) -> None:
    with raftstate.connect(f"embedded:{tmp_path / 'd'}") as store:
        assert [node.metrics_address for node in store.status()] == [""]


LIMITED = """
import resource, sys
import raftstate

resource.setrlimit(resource.RLIMIT_AS, (8 << 30, 8 << 30))
try:
    with raftstate.connect(sys.argv[1]) as store:
        print(store.get("a"))
except raftstate.StorageError as error:
    print(error)
"""


@pytest.mark.slow
def test_a_store_fits_into_a_limited_address_space(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    advice = r"too little address space.*\(ulimit -v\), or lower log_map_bytes and state_map_bytes"
    assert re.search(f"making a log.*{advice}", run(LIMITED, url).stdout)
    with raftstate.connect(url) as store:  # no half-made files are in the way
        store.put("a", b"1")
    assert re.search(f"opening the state.*{advice}", run(LIMITED, url).stdout)
    for name in ("LOG", "STATE"):
        monkeypatch.setenv(f"RAFTSTATE_{name}_MAP_BYTES", f"{1 << 30}")
    assert "value=b'1'" in run(LIMITED, url).stdout
