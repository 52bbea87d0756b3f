"""Each kind of copy has all of a store, with no options, and undoes nothing that it knows to be over."""

from __future__ import annotations

import json
import random
import time
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

import raftstate
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from tests.admin.backup import random_work
from tests.admin.backup.random_work import Site
from tests.admin.backup.sites import done, read_job, serving
from tests.admin.export import objects
from tests.support import threads
from tests.support.commands import Run

WAYS = "new cluster", "restore into", "move", "import"
STRANGER = "token-of-nobody"
TTLS_S = 3_600, 86_400, 30 * 86_400, 4e8
EARLY_S_MAX = 1.5
"""How exactly the end of a lease can be measured."""


class Copier:
    """Makes copies of a node with users. The commands reach it with an administrator's token."""

    def __init__(self, folder: Path, run: Run, stack: ExitStack) -> None:
        self.folder, self._run, self._stack = folder, run, stack
        self.owner, address = stack.enter_context(serving(folder / "source"))
        self.url = f"raftstate://{address}"
        self.backup = folder / "backup"

    def run(self, *arguments: object, code: int = 0) -> str:
        return done(self._run(*arguments, "--timeout", 60), code)

    def open(self, url: str) -> Site:
        site = Site(self.folder, self._run, url)
        self._stack.enter_context(site.store)
        return site

    def back_up(self) -> None:
        self.run("backup", self.backup, "--url", self.url)

    def copy(self, way: str, name: str, *when: object) -> Site:
        target = self.folder / name
        if way == "new cluster":
            self.run("restore", self.backup, target, "--port", 0, *when)
            owner, address = self._stack.enter_context(serving(target))
            assert (owner.users(), read_job(address, STRANGER)) == (self.owner.users(), None)
            return self.open(address)
        url = f"sqlite:///{target}.db"
        if way == "import":
            self.run("export", target, "--url", self.url)
            self.run("import", target, "--url", url)
        else:
            self.run(
                "restore", self.url if way == "move" else self.backup, "--into", url, "--prefix", "", *when
            )
        return self.open(url)

    def models(self, site: Site) -> list[str]:
        """Return the things of all models, also those that `seen` doesn't show."""
        export = self._run("export", "-", "--chats", "--url", site.url, "--timeout", 60)
        lines = map(json.loads, export.out.splitlines()[1:-1])
        return sorted(json.dumps(each, sort_keys=True) for each in lines if each["type"] != "key")


@pytest.fixture
def copier(tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch, seed: int) -> Iterator[Copier]:
    if seed // len(WAYS) % 2:
        monkeypatch.setenv(KEYS_VARIABLE, new_master_key("k"))
    with ExitStack() as stack:
        copier = Copier(tmp_path, run, stack)
        copier.owner.set_role("jobs", ["rw jobs/"])
        copier.owner.add_user("bob", ["jobs"])
        monkeypatch.setenv("RAFTSTATE_TOKEN", copier.owner.add_user("ann", ["admin"]))
        yield copier


def put_keys(store: raftstate.Client, draw: random.Random) -> None:
    for ttl_s in (None, *TTLS_S, *draw.choices([None, *TTLS_S], k=5)):
        owner = draw.choice([None, "ann", "bob"]) if store._async.encryption else None
        store.put(f"own/{draw.getrandbits(40)}", draw.randbytes(9), ttl=ttl_s, owner=owner)


def own_keys(store: raftstate.Client) -> dict[bytes, tuple[Any, ...]]:
    """Return the value, the owner and the end of each key."""
    found = {}
    for pair in store.scan(prefix="own/"):
        end_s = pair.lease and time.time() + store.lease(id=pair.lease).time_to_live().remaining_s
        found[pair.key] = pair.value, pair.owner, end_s
    return found


def check_keys(copy: raftstate.Client, wanted: dict[bytes, tuple[Any, ...]]) -> None:
    began_s = time.time()
    found = own_keys(copy)
    early_s = EARLY_S_MAX + time.time() - began_s
    assert {key: each[:2] for key, each in found.items()} == {key: each[:2] for key, each in wanted.items()}
    for key, (*_, end_s) in wanted.items():
        slack_s = end_s and 120 + (end_s - time.time()) / 200
        assert end_s - early_s <= found[key][2] <= end_s + slack_s


@pytest.mark.gate
@pytest.mark.parametrize("seed", [0])
@pytest.mark.parametrize(("way", "right"), [("move", "r"), ("import", "r"), ("import", "backup")])
def test_a_reader_of_all_keys_copies_the_ttls_of_others(
    copier: Copier, monkeypatch: pytest.MonkeyPatch, way: str, right: str
) -> None:
    store = copier.open(copier.url).store
    put_keys(store, random.Random(0))
    copier.owner.set_role("reader", [right])
    monkeypatch.setenv("RAFTSTATE_TOKEN", copier.owner.add_user("rob", ["reader"]))
    check_keys(copier.copy(way, "copy").store, own_keys(store))


def token_of(store: raftstate.Client) -> int:
    with store.lock("reports", timeout=30) as lock:
        return lock.token


@pytest.mark.parametrize(
    "seed",
    [pytest.param(seed, marks=pytest.mark.gate if seed < 8 else pytest.mark.prove) for seed in range(48)],
)
def test_a_copy_has_everything_and_undoes_nothing(copier: Copier, seed: int) -> None:
    draw, way = random.Random(seed), WAYS[seed % len(WAYS)]
    source = copier.open(copier.url)
    store = source.store
    copier.run("import", Path(objects.__file__).with_name("chats-1.jsonl"), "--url", copier.url)
    threads.store(copier.url, "t")
    objects.fill(store, "cy")
    random_work.work(source, draw, 15)
    put_keys(store, draw)
    lease = store.lease(300, give_up=False).grant()
    store.put("own/renewed", b"", lease=lease.id)
    copier.back_up()
    renewed_at = time.monotonic() + 3 * EARLY_S_MAX
    random_work.work(source, draw, 15)
    put_keys(store, draw)
    store.queue("q").add(id="last", group="c")
    with store.session() as session:
        session.log_in("ann")
    with store.session() as lasting:
        lasting.log_in("bob")
    token = token_of(store)
    time.sleep(max(0, renewed_at - time.monotonic()))
    lease.renew()
    revision = store.put("jobs/1", b"first").revision
    copier.back_up()
    then, keys = random_work.seen(source), own_keys(store)

    copy = copier.copy(way, "whole")
    assert (random_work.seen(copy), copier.models(copy)) == (then, copier.models(source))
    check_keys(copy.store, keys)
    if way == "import":
        return
    assert token_of(copy.store) > token
    used = copier.open(f"sqlite:///{copier.folder}/used.db")
    used.store.put("a", b"")
    origin = copier.url if way == "move" else copier.backup
    assert "--keep-revisions-low" in copier.run("restore", origin, "--into", used.url, "--prefix", "", code=1)

    finished = random_work.work(source, draw, 10) | {f"job:q:{id}" for id in source.run_jobs()}
    with store.session(session.id) as again:
        again.end()
    copier.back_up()
    earlier = copier.copy(way, "earlier", "--revision", revision)
    stopped = {name: (each[0], "dead", each[2]) for name, each in then.items() if name in finished}
    assert random_work.seen(earlier) == then | stopped
    assert sorted(each.owner for each in earlier.store.sessions()) == ["bob", "cy"]
    check_keys(earlier.store, keys)
    waiting = [
        name for name, each in (then | stopped).items() if name.startswith("job") and each[1] == "waiting"
    ]
    assert sorted(f"job:q:{id}" for id in earlier.run_jobs()) == sorted(waiting)
    for name in stopped:
        earlier.store.queue("q").job(name.removeprefix("job:q:")).retry()
    assert sorted(f"job:q:{id}" for id in earlier.run_jobs()) == sorted(stopped)

    store.put("jobs/1", b"second")
    in_gap = datetime.now(UTC).isoformat()
    store.compact(store.put("jobs/1", b"third").revision)
    copier.back_up()
    assert "lacks the changes" in copier.run(
        "restore", copier.backup, copier.folder / "gap", "--time", in_gap, code=1
    )
