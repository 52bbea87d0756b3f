"""No page gives an empty store its schema or its keys. The first write does."""

from __future__ import annotations

import msgspec
import pytest

import raftstate
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from raftstate.ui.routes import VIEWS, arguments_of
from tests.ui.serving import TIMEOUT_S, serving

pytestmark = [pytest.mark.gate, pytest.mark.processes]


def open_all_pages(server):
    """Return the status of each page. Each thing is called 1."""
    statuses = {}
    for name, view in VIEWS.items():
        fields = msgspec.structs.fields(arguments_of(view.read))
        query = {each.encode_name: 1 for each in fields if each.required or each.name == "owner"}
        statuses[name] = server.ask(f"/{name}", **query).status
    return statuses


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
