"""Stores to back up with the command: one with orders, and a node with users."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from raftstate._connect import connect
from raftstate.client import Client
from raftstate.errors import UnauthenticatedError
from raftstate.supervisor import free_ports
from tests.admin.backup.clouds import LOCATIONS
from tests.support.commands import Result, Run


def done(result: Result, code: int = 0) -> str:
    """Check the exit code of a command, and return its stdout and stderr."""
    told = result.out.decode() + result.err
    assert result.code == code, told
    return told


@dataclass
class Site:
    """A store, and the commands for its backups."""

    run: Run
    folder: Path
    store: Client
    location: str = LOCATIONS["s3"]
    count: int = 0

    @property
    def url(self) -> str:
        return f"sqlite:///{self.folder}/state.db"

    def back_up(self, *options: object, code: int = 0) -> str:
        """Write one more order, run a backup, and return what it printed."""
        self.count += 1
        self.store.put(f"order/{self.count}", b"paid")
        return done(self.run("backup", self.location, "--url", self.url, *options), code)

    def chains(self) -> list[dict]:
        return json.loads(self.run("backup", "list", self.location, "--json").out)["chains"]

    def verify(self, code: int = 0) -> str:
        return done(self.run("backup", "verify", self.location), code)

    def restore(self, *options: object, code: int = 0) -> str:
        """Restore into a new file. If that succeeds, the file must have all orders."""
        url = f"sqlite:///{self.folder}/copy-{len(os.listdir(self.folder))}.db"
        told = done(self.run("restore", self.location, "--into", url, "--prefix", "", *options), code)
        if not code:
            with connect(url) as copy:
                assert orders(copy) == orders(self.store)
        return told


def orders(store: Client) -> dict[bytes, bytes]:
    return {pair.key: pair.value for pair in store.scan(prefix="order/")}


@contextmanager
def serving(folder: Path) -> Iterator[tuple[Client, str]]:
    """Run a node; yield its owner's client and its address."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with connect(f"embedded:{folder}?listen={address}") as owner:
        yield owner, address


@dataclass
class Closed:
    """A closed node, and the tokens of its users."""

    run: Run
    folder: Path
    owner: Client
    address: str
    tokens: dict[str, str]

    def back_up(self, *options: object, user: str = "saver", code: int = 0) -> str:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("RAFTSTATE_TOKEN", self.tokens[user])
            return done(self.run("backup", self.folder / "backup", "--url", self.address, *options), code)

    def restore(self, *options: object) -> str:
        return done(self.run("restore", self.folder / "backup", self.folder / "new", *options))


@pytest.fixture
def closed(run: Run, tmp_path: Path) -> Iterator[Closed]:
    with serving(tmp_path / "old") as (owner, address):
        owner.put("jobs/1", b"first")
        owner.set_role("jobs", ["rw jobs/", r"r \xff\x00"])
        owner.set_role("saver", ["backup"])
        owner.set_role("data", ["rw", "status"])
        roles = {"bob": "jobs", "saver": "saver", "app": "data", "ann": "admin"}
        tokens = {name: owner.add_user(name, [role]) for name, role in roles.items()}
        yield Closed(run, tmp_path, owner, address, tokens)


def read_job(address: str, token: str | None) -> bytes | None:
    """Return the job's value; None: the node refuses the token."""
    try:
        with connect(address, token=token, timeout=60) as client:
            return client.get("jobs/1").value
    except UnauthenticatedError:
        return None
