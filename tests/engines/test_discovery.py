"""Registrations, keys with a TTL and waits for a loss, for threads, on every engine."""

import pytest

import raftstate
from raftstate.client.coordination import registration
from tests.models.test_engines import engines  # noqa: F401 - a fixture
from tests.support.etcd_server import needs_etcd
from tests.support.postgres_server import ON_POSTGRES
from tests.support.stores import emptied
from tests.support.waiting import until


@pytest.fixture(
    params=[
        pytest.param("sqlite", marks=pytest.mark.sqlite),
        pytest.param("embedded", marks=pytest.mark.gate),
        pytest.param("encrypted", marks=pytest.mark.gate),
        pytest.param("process", marks=[pytest.mark.processes, pytest.mark.gate]),
        pytest.param("etcd", marks=[pytest.mark.processes, pytest.mark.gate, needs_etcd]),
        pytest.param("postgres", marks=ON_POSTGRES),
    ]
)
def url(request, connect_options, tmp_path, monkeypatch):
    monkeypatch.setattr(registration, "POLL_S_MAX", 0.02)
    if request.param == "postgres":
        return request.getfixturevalue("postgres").new_url()
    if request.param == "encrypted":
        connect_options["keys"] = raftstate.Keyring(lambda name: bytes(range(32)), "k1")
        return f"embedded:{tmp_path}"
    return emptied(request.getfixturevalue("engines").url(request.param))


def test_a_registered_key_comes_back_with_its_latest_value(store, caplog):
    with store.watch("s") as watch:
        with store.register("s", b"1", ttl=600) as registered:
            assert registered.is_registered
            registered.update(b"2")
            store.delete("s")
            store.lease(id=until(lambda: store.get("s")).lease).revoke()
            until(lambda: store.get("s"))
        assert not registered.is_registered
        assert [watch.next(30).value for _ in range(7)] == [b"1", b"2", b"", b"2", b"", b"2", b""]
    until(lambda: caplog.messages.count("a registered key was lost key=b's'") == 2)
    with pytest.raises(raftstate.FailedPreconditionError, match="not entered"):
        registered.update(b"3")


def test_an_update_and_the_end_of_the_block_survive_a_lost_lease(store, monkeypatch):
    monkeypatch.setattr(registration, "POLL_S_MAX", 600)
    with store.register("s", b"1", ttl=600) as registered:
        store.lease(id=store.get("s").lease).revoke()
        registered.update(b"2")
        assert store.lease(id=store.get("s").lease).revoke() == 1


def test_two_registrations_of_one_key_do_not_fight(store):
    with store.register("s", b"old", ttl=600) as old:
        with store.register("s", b"new", ttl=600):
            until(lambda: not old.is_registered)
            assert store.get("s").version == 2
        assert until(lambda: store.get("s")).value == b"old"
        with store.register("s", b"new", ttl=600):
            old.close()
            assert store.get("s").value == b"new"
    assert store.get("s") is None


@pytest.mark.gate
def test_a_key_expires_unless_it_is_put_again(store):
    for key in "abc":
        store.put(key, b"1", ttl=1)
    store.put("a", b"2")
    store.put("b", b"2", ttl=86_400)
    until(lambda: store.get("c") is None)
    assert [(pair.key, pair.value) for pair in store.range("a", "d")] == [(b"a", b"2"), (b"b", b"2")]


def test_a_put_with_a_ttl_replaces_a_revoked_lease(store, url, connect_options):
    store.put("a", b"1", ttl=3_600)
    with raftstate.connect(url, **connect_options) as other:
        assert other.put("a", b"2", ttl=3_600, prev_kv=True).prev_kv.value == b"1"
        store.lease(id=store.get("a").lease).revoke()
        other.put("a", b"3", ttl=3_600)
    assert store.get("a").value == b"3"


def test_a_thread_waits_for_a_loss(store):
    lease = store.lease(3).grant()
    lease.keep_alive()
    store.lease(id=lease.id).revoke()
    assert isinstance(lease.wait_ended(30), raftstate.LeaseNotFoundError)
    leadership = store.election("e", ttl=600).campaign(b"")
    store.delete(leadership.key)
    assert isinstance(leadership.wait_lost(30), raftstate.LockLostError)
