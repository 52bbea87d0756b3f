"""Odd and damaged data, people who act twice or too late, readers who leave, and encrypted stores."""

from __future__ import annotations

import html
import os
import re
import signal
from contextlib import ExitStack, closing
from datetime import datetime
from http.client import HTTPConnection
from urllib.parse import urlencode, urlsplit

import pytest

import raftstate
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from raftstate.models.base.tuples import pack
from raftstate.supervisor import LocalCluster
from raftstate.ui.routes import VIEWS
from tests.support import nested, threads
from tests.support.etcd_server import EtcdServer, needs_etcd
from tests.support.waiting import until
from tests.ui import shop
from tests.ui.serving import TIMEOUT_S, serving

pytestmark = [pytest.mark.processes, pytest.mark.slow]

STREAMS = [
    "/live/keys",
    "/live/key?key=version",
    "/live/workflow?name=invoices/march",
    "/live/conversation?name=support/1187",
    "/api/follow/keys",
    "/api/follow/conversation?name=support/1187",
    "/api/follow/workflow?name=invoices/march",
    "/api/follow/job?queue=thumbnails&id=image-1",
]


def links_of(answer):
    return [html.unescape(each) for each in re.findall(r'(?:href|img src)="(/[^"]*)"', answer.text)]


def test_every_link_works_whatever_things_are_called(tmp_path):
    url, data = f"embedded:{tmp_path}", {1: float("nan"), b"\xff": datetime.min}
    with raftstate.connect(url) as store:
        for name in ("a/../b", "\0", " \r\n", "é😀%2F&x=#+\\x00", "long" * 750):
            short = name[:20]
            with store.workflow(name).claim() as run:
                run.step(name, lambda: data)
                run.checkpoint(data, tag=name)
            store.queue(short).add(data, id=name, group=name)
            store.agent(name, states={short: {short: short}}, owner=name).send(short, data)
            store.conversation(name, owner=name).append(data, id=name, pending=True)
            store.memory(name).add("tea")
            store.put(b"\xff" + short.encode(), b"\xff")
            store.file(name, "w", owner=name).close()
            threads.store(url, short)
    with serving(url, "--timeout", TIMEOUT_S) as server:
        seen, to_visit = set(), {"/"}
        while to_visit:
            seen.add(path := to_visit.pop())
            answer = server.ask(path)
            if path == "/work":  # it leads to the first tab that has anything
                answer = server.ask(answer.headers["Location"])
            assert answer.status == 200, path
            to_visit |= {each for each in links_of(answer) if "%5Cx07" not in each} - seen
    for view in ("workflow", "job", "agent", "conversation", "remembered", "key", "file", "thread"):
        assert (
            sum(each.startswith(f"/{view}?") and not re.search("revision|checkpoint", each) for each in seen)
            == 5
        ), view


def test_a_list_names_the_rows_that_it_can_t_read_and_shows_the_rest(tmp_path):
    url, places = f"embedded:{tmp_path}", ("workflow", "queue", "conversation", "conversation pending")
    shop.fill(url)
    with raftstate.connect(url) as store:
        for place in (*((each,) for each in (*places, "memory")), ("agent", "by", None), ("ui note", "all")):
            store.put_many((pack(place) + rest, b"\xc1") for rest in (b"", b"\x07foreign", b"\x21\x07", b"?"))
        for thing in [
            ("workflow", "catalog/import"),
            ("conversation", "support/1190"),
            ("queue", "mail", "record", "receipt-1041"),
            ("memory", "bo"),
            ("web session", "record", next(iter(store.sessions(owner="bo"))).handle),
        ]:
            store.put_many((pair.key, b"\xc1") for pair in store.range(prefix=pack(thing)))
        store.put(pack(("agent", "by", None, None, 1, "a")), b"\xc1")
    with serving(url, "--timeout", TIMEOUT_S) as server:
        for path, rest in {
            "/workflows": "invoices/march",
            "/workflows?order=failed": "labels/night",
            "/jobs": "order-1187",
            "/queues": "thumbnails",
            "/jobs?queue=mail": "receipt-1042",
            "/agents": "billing-7",
            "/conversations": "Charged too much",
            "/conversations?waiting=true": "Charged too much",
            "/memories": "owner=ann",
            "/sessions": "ann",
            "/notes": "",
        }.items():
            answer = server.ask(path)
            assert (answer.status, rest in answer.text) == (200, True), path
            keys = [each for each in links_of(answer) if each.startswith("/key?")]
            assert {server.ask(each).status for each in keys} == {200}, path
        assert "queues" in [each["check"] for each in server.home()["checks"] if each["verdict"] == "warning"]
        failure = server.ask("/api/workflow", name="catalog/import")
        assert (failure.status, failure.json["error"]) == (500, "DataLossError")


def test_a_time_at_the_end_of_the_calendar_is_refused(server):
    for moment in ("0001-01-01T00:00:00+14:00", "9999-12-31T23:59:59-14:00"):
        assert server.ask("/api/agents", since=moment).json["field"] == "since"
        assert server.ask("/api/memory", owner="ann", until=moment).json["field"] == "until"
        assert server.ask("/api/workflow", name="invoices/march", before=moment).json["field"] == "before"


def test_an_agent_has_a_page_without_a_state_and_with_a_table_too_large_to_draw(server, store):
    states = {f"s{number}": {"on": f"s{(number + 1) % 300}", "back": "s0"} for number in range(300)}
    store.agent("large", states=states).hand_over("undeclared")
    for name, shown in (("large", "s299"), ("undeclared", "not declared")):
        page = server.ask("/agent", name=name)
        assert (page.status, shown in page.text, "agent.svg" in page.text) == (200, True, False)
        assert server.ask("/agent.svg", name=name).status == 400
    assert server.post("agent/send", name="undeclared", event="on").status == 409


def test_a_form_that_is_sent_twice_has_its_effect_once(server, store):
    chat = store.conversation("twice")
    chat.append("hello")
    page = server.ask("/do/conversation/answer", name="twice").text
    form = urlencode([*re.findall(r'type="hidden" name="(\w+)" value="(.*?)"', page), ("text", "hi")])
    sent = [server.ask("/do/conversation/answer", form.encode(), name="twice") for _ in range(2)]
    assert ([each.status for each in sent], chat.length()) == ([303, 409], 2)


def test_nothing_is_done_if_the_sentence_that_somebody_has_read_is_no_longer_true(server, store):
    queue, job = store.queue("late"), {"queue": "late", "id": "j"}
    queue.add(id="j").cancel()
    store.workflow("late").checkpoint(1, tag="first")
    steps = {"job/retry": job, "workflow/restore": {"name": "late", "checkpoint": "first"}}
    tickets = {name: server.get(name, **arguments)["ticket"] for name, arguments in steps.items()}
    assert server.post("job/retry", **job).status == 200
    queue.work(lambda _: None, until_empty=True)
    store.workflow("late").checkpoint(2)
    for name, arguments in steps.items():
        assert server.post(name, **arguments, ticket=tickets[name]).status == 409
    assert (queue.job("j").status, store.workflow("late").restore().state) == ("done", 2)


def test_a_stream_of_keys_misses_nothing_if_it_is_lost_before_the_first_change(server, store):
    with server.events("/api/follow/keys", prefix="early/") as events:
        begun = next(events)
    store.put("early/1", b"")
    with server.having(Last_Event_ID=begun["id"]).events("/api/follow/keys", prefix="early/") as events:
        assert next(events)["data"]["data"]["key"] == "early/1"


def test_a_stream_outlasts_an_outage_and_the_server_ends_tidily_in_one(tmp_path):
    with LocalCluster(tmp_path, nodes=1, port=0) as cluster:
        cluster.kill("n1")
        with serving(cluster.url, "--timeout", 0.5) as server:
            for path in ("/api/follow/keys?after=1-0", "/api/follow/job?queue=q&id=j"):
                with server.events(path) as events:
                    assert [(each["event"], each["data"]["status"]) for each in events] == [("failure", 503)]
        with ExitStack() as stack:
            with serving(cluster.url, "--timeout", TIMEOUT_S) as server:
                waiting = stack.enter_context(closing(HTTPConnection(urlsplit(server.url).netloc)))
                waiting.request("GET", "/workflows", headers=server.headers)
                assert server.ask("/static/ui.css").status == 200
            assert waiting.getresponse().status == 503


def test_readers_who_leave_leave_no_watch_behind(server, store):
    def watches():
        return store.status()[0].watches

    with ExitStack() as stack:
        for path in STREAMS:
            stack.enter_context(server.opened(path))
        until(lambda: watches() >= len(STREAMS), watches)
    for path in STREAMS * 5:
        with server.opened(path):
            pass
    until(lambda: watches() == 0, watches)


def test_an_interrupt_ends_the_server_while_pages_are_open(cluster):
    with ExitStack() as stack, serving(cluster.url, "--timeout", TIMEOUT_S) as server:
        streams = [stack.enter_context(server.opened(path)) for path in (*STREAMS, "/live/home")]
        os.kill(server.pid, signal.SIGINT)
        for each in streams:
            assert b"failure" not in each.read()
        os.waitid(os.P_PID, server.pid, os.WEXITED | os.WNOWAIT)


def test_a_taken_port_is_named(run, cluster, server):
    result = run("ui", "--url", cluster.url, "--port", port := urlsplit(server.url).port)
    assert (bool(result.code), f"127.0.0.1:{port}" in result.err, "--port" in result.err) == (True,) * 3


@pytest.fixture(scope="module")
def encrypted(tmp_path_factory):
    """The URL of an encrypted store with the shop's data, and its master key."""
    with (
        LocalCluster(tmp_path_factory.mktemp("encrypted"), nodes=1, port=0) as cluster,
        pytest.MonkeyPatch.context() as patch,
    ):
        cluster.wait_for_leader()
        patch.setenv(KEYS_VARIABLE, key := new_master_key("pages"))
        shop.fill(cluster.url)
        patch.undo()
        yield cluster.url, key


def test_without_the_master_key_the_pages_say_that_it_is_missing(encrypted, monkeypatch):
    url, key = encrypted
    monkeypatch.setenv(KEYS_VARIABLE, key)
    with serving(url, "--timeout", TIMEOUT_S) as server:
        paths = shop.pages(server)
        assert {server.ask(path).status for path in paths.values()} == {200}
    monkeypatch.delenv(KEYS_VARIABLE)
    with serving(url, "--timeout", TIMEOUT_S) as server:
        assert server.ask("/keys").status == 200
        with server.events("/live/home") as events:
            assert any("but needs a look" in it["data"] and KEYS_VARIABLE in it["data"] for it in events)
        for name in VIEWS.keys() - {"home", "keys", "notes"}:
            assert KEYS_VARIABLE in server.ask(paths[name]).text, name
        for name in ("agents", "conversations", "sessions"):
            assert KEYS_VARIABLE in server.ask(f"/{name}", owner="ann").text, name


def test_a_forget_takes_the_notes_about_a_person_s_things_and_reaches_open_pages(encrypted, monkeypatch):
    url, key = encrypted
    monkeypatch.setenv(KEYS_VARIABLE, key)
    with serving(url, "--timeout", TIMEOUT_S) as server, raftstate.connect(url, timeout=TIMEOUT_S) as store:
        store.conversation("c", owner="di").append("hello")
        store.agent("a", states={"on": {"go": "on"}}, owner="di").declare()
        store.workflow("w", owner="di").checkpoint(1, tag="first")
        store.queue("q").add(id="j", owner="di")
        with store.session() as session:
            session.log_in("di")
        for name, arguments in {
            "conversation/answer": {"name": "c", "text": "hi"},
            "agent/send": {"name": "a", "event": "go"},
            "workflow/restore": {"name": "w", "checkpoint": "first"},
            "workflow/fork": {"name": "w", "checkpoint": "first", "new_name": "w2"},
            "job/cancel": {"queue": "q", "id": "j"},
            "session/end": {"handle": session.handle},
        }.items():
            assert server.post(name, **arguments, why="Di is ill").status == 200
        assert server.post("conversation/answer", name="support/1190", text="hi", why="Bo asks").status == 200
        assert len(server.get("notes")["items"]) == 7
        with server.events("/live/conversation", name="c") as events:
            next(events)
            assert "will be destroyed" in server.get("person/forget", owner="di")["will"]
            assert server.post("person/forget", owner="di", confirm="di", why="asked for").status == 200
            assert [*events][-1]["data"]["status"] == 404
        assert [each["why"] for each in server.get("notes")["items"]] == ["asked for", "Bo asks"]
        assert "hold nothing of this person" in server.ask("/person", owner="di").text
        assert [pair.key for pair in store.range(prefix=b"\x07") if b"is ill" in pair.value] == []


def test_open_pages_watch_at_the_leader_because_a_follower_would_keep_asking_it(tmp_path):
    with LocalCluster(tmp_path, nodes=3, port=0) as cluster:
        leader = cluster.wait_for_leader()
        follower = next(node for node in cluster.nodes if node.name != leader)
        with (
            serving(follower.endpoint, "--timeout", TIMEOUT_S) as server,
            raftstate.connect(cluster.url, timeout=TIMEOUT_S) as store,
        ):
            assert server.ask("/keys").status == 200
            with server.events("/api/follow/keys") as events:
                next(events)
                assert [node.name for node in store.status() if node.watches] == [leader]


@pytest.mark.postgres
def test_a_forget_in_postgresql_asks_whether_its_copies_expire(postgres, monkeypatch):
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("tests"))
    url = postgres.new_url()
    with raftstate.connect(url, timeout=TIMEOUT_S) as store:
        store.conversation("c", owner="di").append("hello")
        with serving(url, "--timeout", TIMEOUT_S) as server:
            page = server.ask("/do/person/forget", owner="di").text
            assert "its WAL" in page
            assert '<select name="copies_expire" required><option></option><option value="true">' in page
            assert "nobody was forgotten" in server.post("person/forget", owner="di", confirm="di").text
            assert store.conversation("c").length() == 1
            form = {"confirm": "di", "copies_expire": "true", "page_token": server.get("me")["page_token"]}
            assert server.ask("/do/person/forget", urlencode(form).encode(), owner="di").status == 303
        assert store.conversation("c").length() == 0


@needs_etcd
def test_an_encrypted_etcd_offers_no_forget(tmp_path, monkeypatch):
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("tests"))
    with EtcdServer(tmp_path) as etcd:
        with raftstate.connect(etcd.url, timeout=TIMEOUT_S) as store:
            store.conversation("c", owner="di").append("hello")
        with serving(etcd.url, "--timeout", TIMEOUT_S) as server:
            assert "an etcd would keep" in server.ask("/api/person/forget", owner="di").json["message"]


def test_pages_show_values_at_the_limit_of_nesting(tmp_path):
    url = f"sqlite:///{tmp_path}/state.db"
    with raftstate.connect(url, timeout=60) as store:
        nested.fill(store, "dict", None)
    with serving(url, "--timeout", TIMEOUT_S) as server:
        for path, query in (
            ("job", {"queue": "q", "id": "1"}),
            ("conversation", {"name": "c"}),
            ("workflow", {"name": "w"}),
            ("agent", {"name": "a"}),
            ("memory", {"owner": "m"}),
        ):
            assert [server.ask(f"{root}/{path}", **query).status for root in ("", "/api")] == [200, 200], path
