"""No page gives an empty store its schema or its keys. The first write does."""

from __future__ import annotations

import pytest

import raftstate
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from tests.ui.serving import TIMEOUT_S, open_all_pages, serving

pytestmark = [pytest.mark.gate, pytest.mark.processes]


def test_pages_write_no_key(tmp_path, monkeypatch):
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("pages"))
    url = f"embedded:{tmp_path}"
    with raftstate.connect(url, keys=False) as raw, serving(url, "--timeout", TIMEOUT_S) as server:
        empty = open_all_pages(server)
        assert (empty["queues"], raw.range(prefix=b"").kvs) == (200, ())
        assert server.post("job/add", queue="mail", data=1).status == 200
        revision = raw.range(prefix=b"").revision
        assert open_all_pages(server) == empty
        assert raw.range(prefix=b"").revision == revision
        with raftstate.connect(url) as store:
            assert [job.data for job in store.queue("mail").jobs()] == [1]


@pytest.mark.postgres
def test_pages_make_no_schema(postgres):
    url = postgres.new_url()
    with serving(url, "--timeout", TIMEOUT_S) as server:
        open_all_pages(server)
        assert "has no store yet" in server.ask("/queues").text
        assert postgres.sql("select from pg_namespace where nspname = %s", url.rpartition("=")[2]) == []
        assert server.post("job/add", queue="mail", data=1).status == 200
        assert len(server.get("queues")["items"]) == 1
