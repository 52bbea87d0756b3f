"""The JSON and the streams of an open cluster. The web UI comes from the same functions."""

from __future__ import annotations

import json
import re
from contextlib import nullcontext
from itertools import islice
from urllib.parse import urlencode

import jsonschema
import pytest

from raftstate.protocol.operations import Put
from raftstate.supervisor import LocalCluster
from raftstate.ui.routes import FOLLOWS, STEPS, VIEWS, WRITES
from tests.support.etcd_server import EtcdServer, needs_etcd
from tests.ui import shop
from tests.ui.serving import TIMEOUT_S, serving, whole

pytestmark = pytest.mark.processes


@pytest.mark.gate
def test_each_view_is_a_page_and_json_that_fits_the_openapi_document(server):
    document = server.get("openapi.json")
    names = ["me", *VIEWS, *STEPS, *WRITES, *(f"follow/{name}" for name in FOLLOWS)]
    assert [*document["paths"]] == [f"/api/{name}" for name in names]
    assert set(re.findall(r"#/components/schemas/([^\"]+)", json.dumps(document))) <= {
        *document["components"]["schemas"]
    }
    for name, path in shop.pages(server).items():
        page = server.ask(path)
        assert page.status == 200, name
        if name in VIEWS:
            answer = server.ask(f"/api/{name}?{path.partition('?')[2]}")
            described = document["paths"][f"/api/{name}"]["get"]["responses"]["200"]["content"]
            jsonschema.validate(
                answer.json, described["application/json"]["schema"] | {"components": document["components"]}
            )


def test_home_says_what_doctor_says(server):
    home = server.home()
    assert (home["verdict"], home["is_open"]) == ("note", True)
    assert {each["check"] for each in home["checks"] if each["verdict"] != "ok"} == {
        "members",
        "users",
        "backup",
    }
    assert [(node["name"], node["role"], node["lag"] is None) for node in home["nodes"]] == [
        ("n1", "leader", False)
    ]
    assert {each["name"]: each["stats"]["waiting"] for each in home["contents"]["queues"]["items"]}[
        "thumbnails"
    ] == 12


@pytest.mark.parametrize(
    ("view", "query", "field", "expected"),
    [
        ("workflows", {"prefix": "invoices/"}, "name", ["invoices/february", "invoices/march"]),
        ("workflows", {"since": "1d", "until": "1h"}, "name", ["catalog/import", "invoices/february"]),
        ("workflows", {"prefix": "invoices/", "status": "running"}, "name", []),
        ("jobs", {"queue": "mail"}, "status", ["dead", "done", "done"]),
        ("jobs", {"queue": "mail", "group": "cy@example.org"}, "id", ["receipt-1043"]),
        ("jobs", {"queue": "mail", "until": "1h"}, "id", []),
        ("jobs", {"queue": "thumbnails", "status": "waiting"}, "id", [f"image-{n}" for n in range(12)]),
        ("agents", {"state": "checking", "owner": "bo"}, "name", ["billing-5"]),
        ("agents", {"owner": "ann", "until": "1h"}, "name", []),
        ("agents", {"owner": "ann", "since": "1h"}, "name", ["billing-7"]),
        ("conversations", {"prefix": "support/"}, "name", ["support/1187", "support/1190"]),
        ("conversations", {"prefix": "support/", "waiting": "true"}, "name", ["support/1187"]),
        ("conversations", {"owner": "bo"}, "title", ["Where is my parcel?"]),
        ("conversations", {"owner": "bo", "waiting": "true"}, "name", []),
        pytest.param("memories", {}, "owner", ["ann", "bo"], marks=pytest.mark.in_clear),
        ("memory", {"owner": "ann"}, "kind", ["decision", "fact", "preference"]),
        ("memory", {"owner": "ann", "words": "TEA green"}, "text", ["likes green tea"]),
        ("sessions", {"owner": "bo"}, "owner", ["bo"]),
        ("keys", {"prefix": "config/"}, "name", ["banner", "limits", "logo"]),
        ("keys", {"prefix": "stock/"}, "keys", [70, 70]),
        ("keys", {"prefix": r"\x07queue\x00\x07mail\x00"}, "name", ["ended", "newest", "of", "record"]),
    ],
)
def test_a_list_is_the_same_in_pages_of_any_size(server, view, query, field, expected):
    within = {"agents": "agents", "keys": "branches"}.get(view)
    for limit in (1, 50):
        assert whole(server, view, field, within, limit=limit, **query) == expected


def test_a_tree_reaches_the_last_of_all_keys(server, store):
    store.put(b"\xff" * 2_048, b"")
    assert whole(server, "keys", "key", "branches", prefix=r"\xff") == [r"\xff" * 2_048]


def test_a_tree_has_every_key_once(server, store):
    keys = [
        b"t/",
        b"t//",
        b"t/a",
        b"t/a/",
        b"t/a/b",
        b"t/a0",
        b"t/\\",
        b"t/\xff\x00/x",
        "t/é".encode(),
        b"t/../x",
    ]
    store.put_many((key, key) for key in keys)

    def walk(prefix):
        listed = whole(server, "keys", "key", "branches", prefix=prefix, limit=2)
        counts = whole(server, "keys", "keys", "branches", prefix=prefix)
        for key, count in zip(listed, counts, strict=True):
            yield from [server.get("key", key=key)["versions"][0]["size"]] if count is None else walk(key)

    assert list(walk("t/")) == [len(key) for key in sorted(keys)]


def test_a_key_has_its_history_until_that_is_compacted(server, store):
    revisions = [store.put("history", b"%d" % number).revision for number in range(23)]
    newest = server.get("key", key="history")
    assert ([each["text"] for each in newest["versions"]], newest["history_ends"]) == (
        [*map(str, range(22, 2, -1))],
        "more",
    )
    assert server.get("key", key="history", revision=revisions[2])["history_ends"] == "created"
    store.compact(revisions[21])
    rest = server.get("key", key="history")
    assert ([each["text"] for each in rest["versions"]], rest["history_ends"]) == (["22", "21"], "compacted")


def test_a_long_timeline_has_each_entry_once(server, store):
    with store.workflow("long").claim() as run:
        for number in range(4):
            run.step(f"s{number}", int)
            run.checkpoint(number, events=[{"type": f"e{number}"}])
    titles, before = [], ""
    while before is not None:
        page = server.get("workflow", name="long", before=before, limit=5)
        titles, before = titles + [each["title"] for each in page["timeline"]], page["next"]
    assert titles[::-1] == [*(title for n in range(4) for title in (f"s{n}", f"e{n}", f"#{n + 1}")), "done"]


def test_a_job_is_cancelled_and_retried_with_a_note_of_each(server, store):
    job, which = store.queue("stepping").add(id="a/../b"), {"queue": "stepping", "id": "a/../b"}
    assert "will be cancelled" in server.get("job/cancel", **which)["will"]
    assert (
        server.post("job/retry", **which).json["message"]
        == "job 'a/../b' is waiting by now; nothing was done"
    )
    assert server.post("job/cancel", **which, why="too late").json["outcome"] == "done"
    job.refresh()
    assert job.status == "cancelled"
    server.post("job/retry", **which)
    shown, me = server.get("job", **which), server.get("me")["name"]
    assert shown["status"] == "waiting"
    assert [(each["title"], each["detail"]) for each in shown["timeline"] if each["kind"] == "note"] == [
        (f"{me} retried the job", ""),
        (f"{me} cancelled the job", "too late"),
    ]


def test_a_workflow_is_forked_at_any_time_and_restored_only_while_nobody_runs_it(server, store):
    first = {"name": "w", "checkpoint": "first"}
    with store.workflow("w").claim() as run:
        run.checkpoint({"n": 1}, tag="first")
        run.checkpoint({"n": 2})
        assert server.post("workflow/restore", **first).status == 409
        assert server.post("workflow/fork", **first).json["field"] == "new_name"
        assert server.post("workflow/fork", **first, new_name="w2").status == 200
        assert server.post("workflow/fork", **first, new_name="w2").status == 409
    assert [each["outcome"] for each in server.get("notes", limit=2)["items"]] == ["refused", "done"]
    assert server.get("workflow/compare", name="w", old="first")["differences"] == [
        {"path": "n", "kind": "changed", "old": 1, "new": 2}
    ]
    assert server.post("workflow/restore", **first).status == 200
    assert [store.workflow(name).restore().state for name in ("w", "w2")] == [{"n": 1}, {"n": 1}]


def test_an_approval_counts_only_for_the_question_that_was_seen(server, store):
    agent = store.agent("approving", states={"asks": {"approve": "asks"}})
    seen = agent.declare().position
    agent.send("approve", by="somebody faster")
    assert server.post("agent/send", name="approving", event="approve", after=seen).status == 409
    assert (
        server.post(
            "agent/send", name="approving", event="approve", after=1, data={"n": 1}, why="fine"
        ).status
        == 200
    )
    last = agent.latest(1)[0]
    assert (last.position, last.by, last.why, last.data) == (2, server.get("me")["name"], "fine", {"n": 1})


def test_an_ended_session_is_gone(server, store):
    with store.session() as session:
        session.log_in("leaving")
    assert server.post("session/end", handle=session.handle).status == 200
    assert list(store.sessions(owner="leaving")) == []
    assert server.ask("/api/session", handle=session.handle).status == 404


def test_a_stream_goes_on_behind_the_last_event_that_the_reader_has(server, store):
    for text in ("one", "two"):
        assert (
            server.post("conversation/append", name="stream", content=text, id=text, pending=True).status
            == 200
        )
    with server.events("/api/follow/conversation", name="stream") as events:
        first = next(events)
    assert (first["data"]["kind"], first["data"]["data"]["content"]) == ("message", "one")
    with server.having(Last_Event_ID=first["id"]).events(
        "/api/follow/conversation", name="stream", after=2
    ) as events:
        assert next(events)["data"]["data"]["content"] == "two"
        assert server.post("conversation/answer", name="stream", question="two", text="three").status == 200
        assert next(events)["data"]["data"]["answers"] == ["two"]
    assert server.post("conversation/answer", name="stream", question="two", text="again").status == 409


def test_a_conversation_shows_its_summary_and_says_that_a_message_answers_no_question(server, store):
    chat = store.conversation("summed up")
    chat.append("one")
    chat.summarize("<all> so far", upto=1)
    chat.append("two", pending=True)
    assert "&lt;all&gt; so far" in server.ask("/conversation", name=chat.name).text
    assert "will go on waiting" in server.ask("/api/conversation/answer", name=chat.name).text
    chat.erase()


def test_a_stream_of_keys_goes_on_in_the_middle_of_a_transaction(server, store):
    with server.events("/api/follow/keys", prefix="f/") as events:
        store.txn().then(Put("f/1", b"a"), Put("f/2", b"\xff")).commit()
        _start, first = islice(events, 2)
    store.delete("f/1")
    with server.events("/api/follow/keys", prefix="f/", after=first["id"]) as events:
        rest = [each["data"]["data"] for each in islice(events, 2)]
    assert [(it["kind"], it["key"], it["value"] and it["value"]["base64"]) for it in rest] == [
        ("put", "f/2", "/w=="),
        ("delete", "f/1", None),
    ]


def test_the_other_models_can_be_followed(server, store):
    with store.file("report", "w") as file:
        file.write("abc")
    for name, query, kind in [
        ("workflow", {"name": "invoices/march"}, "step"),
        ("events", {"name": "invoices/march"}, "event"),
        ("agent", {"name": "billing-7"}, "transition"),
        ("file", {"name": "report"}, "data"),
    ]:
        with server.events(f"/api/follow/{name}", **query) as events:
            assert next(events)["data"]["kind"] == kind
    with server.events("/api/follow/job", queue="mail", id="receipt-1041") as events:
        assert [each.get("event") or each["data"]["kind"] for each in events] == ["log", "status", "end"]


@pytest.mark.slow
def test_an_open_chat_shows_each_part_of_an_answer_once_and_an_edit(server, store):
    def event_with(text):
        return next(each["data"] for each in events if f"<p>{text}</p>" in each["data"])

    chat = store.conversation("parts")
    chat.append("question", id="q", pending=True)
    with chat.answer("q") as answer, server.events("/live/conversation", name="parts") as events:
        for part in ("a", "é😀", "b"):
            answer.write(part)
            event_with(answer.text)
        chat.edit("q", "edited")
        assert "<p>aé😀b</p>" in event_with("edited")


@pytest.mark.parametrize("prefix", ["", "news/"])
def test_the_open_page_of_keys_shows_a_change(server, store, prefix):
    with server.events("/live/keys", prefix=prefix) as events:
        for event in events:
            assert "event" not in event, event
            if "just changed" in event["data"]:
                break
            store.put("news/today", b"just changed")  # each time, because the watch may begin after the page
        else:
            pytest.fail("the stream has ended")
    store.delete("news/today")


def test_an_open_page_hears_that_its_thing_is_gone(server, store):
    store.put("fleeting", b"1")
    with server.events("/live/key", key="fleeting") as events:
        assert "fleeting" in next(events)["data"]
        store.delete("fleeting")
        assert [(each["event"], each["data"]["status"]) for each in events] == [("failure", 404)]


@pytest.mark.parametrize(
    ("path", "status", "field"),
    [
        ("workflow", 400, "name"),
        ("workflow?name=none", 404, "name"),
        ("workflows?limit=0", 400, "limit"),
        ("workflows?status=dead", 400, "status"),
        ("workflows?colour=red", 400, "colour"),
        ("workflows?since=yesterday", 400, "since"),
        ("workflows?after=zz", 400, "after"),
        ("workflow/compare?name=invoices/march&old=none", 404, "tag"),
        ("keys?prefix=%5Cq", 400, "prefix"),
        ("keys?prefix=" + "x" * 2049, 400, "prefix"),
        ("key?key=version&revision=" + "9" * 30, 400, "revision"),
        ("follow/conversation?name=c&after=x", 400, "after"),
        ("follow/keys?after=x", 400, "after"),
        ("nothing", 404, ""),
    ],
)
def test_a_bad_request_is_told_what_is_wrong(server, path, status, field):
    answer = server.ask(f"/api/{path}")
    assert (answer.status, answer.json["field"], answer.json["outcome"]) == (status, field, "not_applied")
    assert server.ask(f"/{path}").status == (404 if path.startswith("follow") else status)


@pytest.mark.parametrize("body", [b"", b"[]", b"\xff", b"[" * 100_000, b'{"name": 1}'], ids=range(5))
def test_a_bad_body_is_refused(server, body):
    sender = server.having(X_Page_Token=server.get("me")["page_token"])
    assert sender.ask("/api/conversation/append", body).status == 400


def test_nothing_changes_without_a_post_with_the_token_of_the_page(server, store):
    job, token = store.queue("guarded").add(id="j"), server.get("me")["page_token"]
    which = {"queue": "guarded", "id": "j"}
    as_form, as_json = urlencode({"page_token": token}).encode(), json.dumps(which).encode()
    assert server.ask("/do/job/cancel", **which).status == 200
    assert server.ask("/do/job/cancel", b"", **which, page_token=token).status == 403
    assert server.ask("/do/job/cancel", b"page_token=%C3%A9", **which).status == 403
    assert server.having(Sec_Fetch_Site="same-site").ask("/do/job/cancel", as_form, **which).status == 403
    assert server.ask("/api/job/cancel", as_json).status == 403
    assert server.having(Authorization="Bearer anything").ask("/api/job/cancel", as_json).status == 401
    for name in (*STEPS, *WRITES):
        assert server.ask(f"/api/{name}", b"{}").status == 403
    job.refresh()
    assert job.status == "waiting"
    assert server.ask("/do/job/cancel", as_form, **which).headers["location"] == "/job?queue=guarded&id=j"
    job.refresh()
    assert job.status == "cancelled"


@pytest.mark.parametrize(
    ("host", "status"),
    [
        ("localhost:1", 200),
        ("[::1]:8080", 200),
        ("example.org", 421),
        ("localhost.example.org", 421),
        ("127.0.0.1.example.org", 421),
        ("example.org@localhost", 421),
        ("[", 421),
    ],
)
def test_on_loopback_only_local_names_are_answered(server, host, status):
    """The request goes to 127.0.0.1 in any case. Only its header Host differs."""
    for path in ("/api/me", "/static/ui.css"):
        assert server.having(Host=host).ask(path).status == status


def test_every_answer_has_a_strict_policy(server):
    for path in ("/", "/api/home", "/static/ui.js", "/nothing"):
        headers = server.ask(path).headers
        policy = dict(part.strip().split(" ", 1) for part in headers["content-security-policy"].split(";"))
        assert (policy["default-src"], policy["frame-ancestors"]) == ("'none'", "'none'")
        assert set(policy.values()) == {"'none'", "'self'"}
        assert (headers["x-content-type-options"], headers["access-control-allow-origin"]) == (
            "nosniff",
            None,
        )


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["embedded", pytest.param("etcd", marks=needs_etcd)])
def test_the_pages_work_on_other_stores(kind, tmp_path):
    with EtcdServer(tmp_path) if kind == "etcd" else nullcontext() as etcd:
        url = etcd.url if etcd else f"embedded:{tmp_path / 'store'}"
        shop.fill(url)
        with serving(url, "--timeout", TIMEOUT_S) as server:
            assert {server.ask(path).status for path in shop.pages(server).values()} == {200}
            assert server.home()["verdict"] == "note"
            with server.events("/live/job", queue="mail", id="receipt-1042") as events:
                next(events)
                server.post("job/retry", queue="mail", id="receipt-1042")
                assert "retried the job" in next(events)["data"]


@pytest.mark.slow
def test_a_server_may_start_before_its_cluster(tmp_path):
    with LocalCluster(tmp_path, nodes=1, port=0) as cluster:
        cluster.kill("n1")
        with serving(cluster.url, "--timeout", 2) as server, server.events("/live/home") as events:
            assert "start its nodes" in server.ask("/").text
            assert server.ask("/api/keys").status == 503
            cluster.restart("n1")
            assert any("All is well" in each["data"] for each in events)
