"""A closed cluster: everybody has the rights of their own token, and sees nothing else."""

from __future__ import annotations

import re
import ssl
from urllib.parse import urlencode, urlsplit

import pytest

import raftstate
from raftstate._util.tls import opens_peer_port
from raftstate.cli.run import ui
from raftstate.supervisor import LocalCluster
from tests.support.clouds import NOWHERE
from tests.support.waiting import until
from tests.ui import shop
from tests.ui.serving import TIMEOUT_S, close, serving

pytestmark = pytest.mark.processes

MAIL = r"rw \x07queue\x00\x07mail\x00"


@pytest.fixture(scope="module")
def tokens(cluster):
    with raftstate.connect(cluster.url, timeout=60) as store:
        store.put_many([("jobs/1", b"one"), ("jobs-secret/1", b"two")])
    rights = {"reader": ["r jobs/"], "mailer": [MAIL], "desk": [MAIL, r"rw \x07ui note\x00"]}
    return close(cluster, **rights, leaving=["r"], parts=["r stock/berlin/0001*", "r stock/leeds/"])


@pytest.fixture(scope="module")
def server(cluster, tokens):
    """Its own token is an administrator's, which nobody may get."""
    with serving(cluster.url, "--login", "--timeout", TIMEOUT_S, token=tokens["alice"]) as server:
        yield server


def bearing(server, token):
    return server.having(Authorization=f"Bearer {token}")


def page_token(server):
    return re.search(r'name="page_token" value="(\w+)"', server.ask("/login").text)[1]


def log_in(server, token, **query):
    return server.ask(
        "/login", urlencode({"token": token, "page_token": page_token(server)}).encode(), **query
    )


def logged_in(server, token):
    return server.having(Cookie=log_in(server, token).headers["set-cookie"].partition(";")[0])


@pytest.mark.gate
def test_without_a_login_nothing_is_shown(server, tokens):
    for name, path in shop.pages(bearing(server, tokens["alice"])).items():
        if name != "login":
            answer = server.ask(path)
            assert (answer.status, answer.headers["location"].partition("?")[0]) == (303, "/login"), name
    for stranger in (
        server,
        bearing(server, "wrong"),
        server.having(Cookie=f"raftstate_ui_{server.url.rpartition(':')[2]}=x"),
    ):
        assert [stranger.ask(path).status for path in ("/api/home", "/live/home", "/api/follow/keys")] == [
            401
        ] * 3
    assert [log_in(server, token).status for token in ("wrong", "two words", "")] == [401] * 3


def test_a_login_is_a_cookie_that_scripts_and_other_sites_do_not_get(server, tokens):
    assert server.ask("/login", urlencode({"token": tokens["reader"]}).encode()).status == 403
    answer = log_in(server, tokens["reader"], next="/keys?prefix=jobs/")
    assert answer.headers["location"] == "/keys?prefix=jobs/"
    assert {"HttpOnly", "SameSite=strict"} <= {*answer.headers["set-cookie"].split("; ")}
    assert tokens["reader"] not in answer.headers["set-cookie"]
    for elsewhere in ("//example.org", "/\\example.org", "https://example.org", "/\t/example.org"):
        assert log_in(server, tokens["reader"], next=elsewhere).headers["location"] == "/"


def test_the_token_of_a_page_is_good_only_for_its_own_login(server, tokens):
    one, other = (logged_in(server, tokens["alice"]) for _ in range(2))
    for token, status in ((page_token(server), 403), (page_token(other), 403), (page_token(one), 303)):
        assert one.ask("/logout", f"page_token={token}".encode()).status == status
    assert (one.ask("/api/me").status, other.ask("/api/me").status) == (401, 200)


@pytest.mark.gate
def test_a_token_that_may_read_one_prefix_is_shown_nothing_else(server, tokens):
    alice, reader = bearing(server, tokens["alice"]), bearing(server, tokens["reader"])
    others = re.compile(
        "config|stock|secret|thumbnails|refund|invoices|billing|support|alice|mailer|ann\\b|x07"
    )
    paths = [
        "/",
        "/keys",
        "/workflows",
        "/workflows?order=failed",
        "/queues",
        "/jobs",
        "/threads",
        "/files",
        "/agents",
        "/conversations",
        "/memories",
        "/sessions",
        "/notes",
    ]
    alice.home()
    for path in paths:
        for form in (path, "/api" + (path.rstrip("/") or "/home")):
            answer = reader.ask(form)
            assert (answer.status, others.findall(answer.text)) == (200, []), form
            assert path == "/notes" or others.search(alice.ask(form).text), form
    assert [each["key"] for each in reader.get("keys", prefix="job")["branches"]["items"]] == ["jobs/"]
    # What is there gets the same answer as what is not.
    for name in (
        "key?key=config/banner",
        "key?key=config/none",
        "workflow?name=invoices/march",
        "workflow?name=none",
    ):
        assert reader.ask(f"/api/{name}").status == 403
    assert reader.ask("/api/follow/keys").status == 403


def test_lists_have_the_parts_that_a_user_may_read(server, tokens):
    assert [each["name"] for each in bearing(server, tokens["mailer"]).get("queues")["items"]] == ["mail"]
    parts = bearing(server, tokens["parts"])
    assert [each["key"] for each in parts.get("keys")["branches"]["items"]] == ["stock/"]
    assert [each["keys"] for each in parts.get("keys", prefix="stock/")["branches"]["items"]] == [1, 70]


def test_the_search_looks_only_into_the_queues_that_a_user_may_read(server, tokens):
    alice = bearing(server, tokens["alice"])
    for queue in "mail", "orders":
        job = {"queue": queue, "id": "sought", "owner": "seeker", "labels": {"a": "b"}, "delay": 3_600}
        assert alice.post("job/add", **job).status == 200
    for user, queues in ("alice", ["mail", "orders"]), ("mailer", ["mail"]), ("reader", []):
        for text in "sought", "seeker", "a=b":
            found = bearing(server, tokens[user]).get("search", text=text)["items"]
            assert sorted(each["queue"] for each in found) == queues


def test_nobody_steps_in_without_a_note_under_their_name(server, tokens):
    dead, desk = {"queue": "mail", "id": "receipt-1042"}, bearing(server, tokens["desk"])
    refused = bearing(server, tokens["mailer"]).post("job/retry", **dead)
    assert (refused.status, refused.json["message"].endswith(r"rw \x07ui note\x00")) == (403, True)
    assert desk.get("job", **dead)["status"] == "dead"
    assert desk.post("job/retry", **dead).json["who"] == "desk"
    assert [(it["who"], it["what"]) for it in desk.get("notes")["items"]] == [("desk", "retried the job")]


def test_programs_and_people_change_only_what_their_rights_allow(server, tokens):
    mailer, desk = (bearing(server, tokens[name]) for name in ("mailer", "desk"))
    assert mailer.post("job/add", queue="mail", id="by-a-program", delay=3_600).json["new"]
    order = {"queue": "orders", "id": "order-1191"}
    for name, arguments in {
        "job/add": {"queue": "orders"},
        "job/send": order | {"topic": "approval"},
        "job/answer": order | {"wait": "approval", "yes": True},
        "queue/pause": {"queue": "orders"},
        "queue/retry": {"queue": "orders"},
        "agent/event": {"name": "billing-7", "event": "approve"},
        "person/forget": {"owner": "ann", "confirm": "ann"},
    }.items():
        assert desk.post(name, **arguments).status == 403, name
    assert [name for name, page in desk.get("person", owner="ann").items() if page] == ["owner", "jobs"]
    needed = desk.home()["contents"]["attention"]
    assert (needed["questions"], needed["failed"], "orders" in str(needed)) == ([], [], False)


def test_streams_end_with_the_login_and_with_the_user(cluster, server, tokens):
    with raftstate.connect(cluster.url, token=tokens["alice"], timeout=TIMEOUT_S) as root:
        visitor = logged_in(server, tokens["leaving"])
        with visitor.events("/api/follow/keys", prefix="late") as events:
            assert next(events)["data"]["kind"] == "start"
            visitor.ask("/logout", f"page_token={page_token(visitor)}".encode())
            root.put("late", b"not for you")
            assert [each["event"] for each in events] == ["failure"]
        with logged_in(server, tokens["leaving"]).events("/live/home") as events:
            root.remove_user("leaving")
            assert [*events][-1]["data"]["status"] == 401


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/api/follow/keys", "/live/keys"])
def test_a_stream_ends_with_the_right_to_its_keys(cluster, server, tokens, path):
    with raftstate.connect(cluster.url, token=tokens["alice"], timeout=TIMEOUT_S) as root:
        root.set_role(name := f"narrowed{len(path)}", ["r narrow/"])
        with bearing(server, root.add_user(name, [name])).events(path, prefix="narrow/") as events:
            next(events)
            root.set_role(name, ["r other/"])
            root.put("narrow/late", b"not for you")
            rest = [*events]
    assert (rest[-1]["data"]["status"], "narrow/late" in str(rest)) == (403, False)


@pytest.mark.gate
def test_other_machines_are_not_served_in_plain_text_or_without_users(run, cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(
        "raftstate.ui.server._listen", lambda *_: pytest.fail("it must refuse before it listens")
    )
    assert "give --https" in run("ui", "--url", cluster.url, "--host", "0.0.0.0", "--port", 0).err.lower()
    embedded = run("ui", "--url", f"embedded:{tmp_path}", "--host", "0.0.0.0", "--port", 0, "--insecure")
    assert (embedded.code, "nobody can log in" in embedded.err) == (1, True)
    with LocalCluster(tmp_path / "open", nodes=1, port=0) as other:
        other.wait_for_leader()
        refused = run("ui", "--url", other.url, "--host", "0.0.0.0", "--port", 0, "--insecure")
    assert (refused.code, "this cluster is open" in refused.err) == (1, True)


@pytest.mark.gate
def test_without_the_extra_the_command_says_what_to_install(run, monkeypatch):
    monkeypatch.setattr(ui, "find_spec", lambda name: None if name != "jinja2" else object())
    result = run("ui")
    assert (result.code, result.err.endswith("pip install starlette uvicorn\n")) == (1, True)


@pytest.mark.slow
def test_on_loopback_the_link_gives_the_rights_of_the_servers_token(cluster, tokens):
    with serving(cluster.url, token=tokens["reader"]) as server:
        assert server.as_stranger().ask("/api/me").status == 401
        assert log_in(server.as_stranger(), "").status == 401
        assert server.as_stranger().ask("/login", token=tokens["alice"]).status == 401
        assert server.get("me")["rights"] == ["r jobs/"]
        assert logged_in(server, tokens["alice"]).get("me")["name"] == "alice"
    with serving(cluster.url) as server:
        assert server.ask("/").status == 303
        assert logged_in(server, tokens["reader"]).get("me")["name"] == "reader"


@pytest.mark.slow
def test_with_https_the_cookie_is_secure(cluster, tokens, run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert run("certs", "init").code == run("certs", "issue", "ui", "--host", "127.0.0.1", "--web").code == 0
    assert "can't use tls.crt" in run("ui", "--url", cluster.url, "--port", 0, "--https", "certs").err
    with serving(cluster.url, "--login", "--https", "certs/ui") as server:
        secure = server._replace(tls=ssl.create_default_context(cafile="certs/ca.crt"))
        assert "Secure" in log_in(secure, tokens["reader"]).headers["set-cookie"].split("; ")


@pytest.mark.slow
def test_a_renewed_certificate_needs_no_restart(cluster, tokens, run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    issue = "certs", "issue", "ui", "--host", "127.0.0.1", "--web"
    assert run("certs", "init").code == run(*issue).code == 0
    with serving(cluster.url, "--login", "--https", "certs/ui") as server:
        place = "127.0.0.1", urlsplit(server.url).port
        for _ in range(2):
            assert run(*issue).code == 0
            renewed = (tmp_path / "certs/ui/tls.crt").read_text()
            until(lambda renewed=renewed: ssl.get_server_certificate(place) == renewed)
        secure = server._replace(tls=ssl.create_default_context(cafile="certs/ca.crt"))
        assert secure.ask("/login").status == 200


@pytest.mark.gate
def test_a_certificate_that_opens_the_peer_port_is_not_served(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    host = "--host", "127.0.0.1"
    for words in (["init"], ["issue", "n1", *host], ["issue", "ui", *host, "--web"], ["issue", "app"]):
        assert run("certs", *words).code == 0
    assert run("certs", "init", "--dir", "other").code == 0
    assert run("certs", "issue", "public", *host, "--dir", "other").code == 0
    assert "--web needs --host" in run("certs", "issue", "ui", "--web").err
    ca = (tmp_path / "certs/ca.crt").read_bytes()
    for folder, opens in {"certs/n1": True, "certs/ui": False, "other/public": False}.items():
        assert opens_peer_port(tmp_path / folder / "tls.crt", tmp_path / folder / "tls.key", ca) == opens
    refused = run("ui", "--url", f"{NOWHERE}?tls=certs/app", "--port", 0, "--https", "certs/n1")
    assert (refused.code, "its key gives every right" in refused.err) == (2, True)


def test_a_form_that_came_without_the_cookie_logs_in(server, tokens):
    form = urlencode({"token": tokens["alice"], "page_token": page_token(server)}).encode()
    assert logged_in(server, tokens["alice"]).ask("/login", form).status == 303


@pytest.mark.gate
def test_behind_a_proxy_all_addresses_stay_under_its_path(server, tokens):
    proxied = server.having(**{"X-Forwarded-Prefix": "/ops/", "X-Forwarded-Proto": "https"})
    assert proxied.ask("/api").headers["location"] == "/ops/api/"
    assert proxied.ask("/keys").headers["location"] == "/ops/login?next=/ops/keys"
    assert log_in(proxied, tokens["alice"]).headers["location"] == "/ops/"
    for name, path in shop.pages(bearing(server, tokens["alice"])).items():
        page = bearing(proxied, tokens["alice"]).ask(path).text
        assert re.findall(r'(?:href|src|action|data-live)="(/(?!ops/)[^"]*)', page) == [], name


def test_behind_proxies_the_cookie_is_secure_and_stays_under_their_path(server, tokens):
    proxied = server.having(**{"X-Forwarded-Prefix": "/ops", "X-Forwarded-Proto": "https, http"})
    assert {"Path=/ops", "Secure"} <= {*log_in(proxied, tokens["alice"]).headers["set-cookie"].split("; ")}
    browser = logged_in(proxied, tokens["alice"])
    left = browser.ask("/logout", urlencode({"page_token": page_token(browser)}).encode())
    assert "Path=/ops" in left.headers["set-cookie"].split("; ")
