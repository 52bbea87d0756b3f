"""Fixtures with an empty embedded store: two clients with keys, one without, and a raw one."""

from __future__ import annotations

from hashlib import sha256

import pytest

import raftstate
from raftstate.encryption import keys
from raftstate.encryption.keyring import KEYS_VARIABLE

MASTERS = {name: sha256(name.encode()).digest() for name in ("first", "second")}


def keyring(*names: str) -> raftstate.Keyring:
    """Return a keyring with these master keys."""
    names = names or ("first",)
    return raftstate.Keyring({name: MASTERS[name] for name in names}.get, names[0], source="the test")


@pytest.fixture(autouse=True)
def _short_trust(monkeypatch):
    monkeypatch.setattr(keys, "TRUST_S", 0.1)
    monkeypatch.delenv(KEYS_VARIABLE, raising=False)


@pytest.fixture
def url(tmp_path):
    return f"embedded:{tmp_path / 'store'}"


@pytest.fixture
def connect_options():
    return {"timeout": 30, "keys": keyring()}


@pytest.fixture
def other(url):
    with raftstate.connect(url, timeout=30, keys=keyring()) as store:
        yield store


@pytest.fixture
def raw(url):
    with raftstate.connect(url, timeout=30, keys=False) as store:
        yield store


@pytest.fixture
def plain(url):
    with raftstate.connect(url, timeout=30) as store:
        yield store


def stored(raw) -> bytes:
    """Return all keys and values as the nodes have them."""
    return b"\n".join(row.key + b"=" + row.value for row in raw.scan())


def data_keys(raw) -> set[bytes]:
    """Return the keys of all rows but those of the encryption keys and of `together`."""
    hidden = (b"\x07keys", b"\x07together")
    return {row.key for row in raw.scan(keys_only=True) if not row.key.startswith(hidden)}


def plant(raw, key, value):
    """Write a value as it is, which nodes refuse unless the put needs a row."""
    raw.put(key, value, needs=b"\x07keys\x00root")
