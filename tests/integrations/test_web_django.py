"""Tests what Django's own suites (suite_django.py) leave out: logins, requests that meet, and settings."""

from __future__ import annotations

import asyncio
import math
from collections import Counter, namedtuple
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import make_dataclass
from datetime import UTC, datetime, timedelta, timezone
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest

import raftstate
from raftstate.errors import InvalidArgumentError
from raftstate.models.base import records
from raftstate.models.codec import codec
from raftstate.models.maintenance.cache_rows import CacheRows
from tests.support.costs import counting
from tests.system.docs.pages import blocks

django = pytest.importorskip("django")

from django.conf import settings  # noqa: E402
from django.contrib import auth  # noqa: E402
from django.contrib.sessions.backends.base import CreateError  # noqa: E402
from django.contrib.sessions.exceptions import SessionInterrupted  # noqa: E402
from django.contrib.sessions.middleware import SessionMiddleware  # noqa: E402
from django.core.exceptions import ImproperlyConfigured  # noqa: E402
from django.core.management import call_command  # noqa: E402
from django.http import HttpResponse, QueryDict  # noqa: E402
from django.template import Context, Engine  # noqa: E402
from django.test import RequestFactory, override_settings  # noqa: E402
from django.utils.safestring import SafeString  # noqa: E402

from raftstate.integrations import django_client  # noqa: E402
from raftstate.integrations.django_cache import RaftCache  # noqa: E402
from raftstate.integrations.django_sessions import SessionStore  # noqa: E402


@pytest.fixture
def sync_store(url: str) -> Iterator[raftstate.Client]:
    """Django's own client, with the settings that the manual shows."""
    if not settings.configured:
        settings.configure(SECRET_KEY="for tests")
        django.setup()
    shown: dict[str, Any] = {}
    [block] = (each for each in blocks("python") if each.text.startswith("# settings.py"))
    exec(block.text, {}, shown)
    with override_settings(
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions"],
        **shown | {"RAFTSTATE": {"URL": url, "TIMEOUT": 60}},
    ):
        yield django_client.client()
        django_client.close()


@pytest.fixture
def clock_ms(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return steps whose sum is the time."""
    steps = [records.now_ms()]
    monkeypatch.setattr(records, "now_ms", lambda: sum(steps))
    return steps


def ask(view: Any, key: str = "") -> str | None:
    """Make a request. Return the key in the cookie that it sets."""

    def respond(request: Any) -> HttpResponse:
        view(request)
        return HttpResponse()

    request = RequestFactory().get("/", headers={"cookie": f"sessionid={key}"} if key else {})
    cookie = SessionMiddleware(respond)(request).cookies.get("sessionid")
    return None if cookie is None else cookie.value


def log_in(request: Any) -> None:
    field = SimpleNamespace(value_to_string=lambda _: "7")
    user = SimpleNamespace(
        _meta=SimpleNamespace(pk=field), get_session_auth_hash=lambda: "hash", save=lambda **_: None
    )
    auth.login(request, user, "a backend")


@pytest.mark.gate
def test_a_login_keeps_the_cart_changes_the_key_and_names_the_owner(store: raftstate.Client) -> None:
    assert ask(lambda request: request.session.get("cart")) is None
    old = ask(lambda request: request.session.update({"cart": ["book"]}))
    new = ask(log_in, old)
    assert (SessionStore().exists(old), SessionStore(new)["cart"]) == (False, ["book"])
    with pytest.raises(CreateError):
        SessionStore(new).save(must_create=True)
    assert [(each.owner, each["cart"]) for each in store.sessions()] == [("7", ["book"])]
    assert ask(auth.logout, new) == ""
    assert list(store.sessions()) == []


@pytest.mark.gate
@pytest.mark.parametrize("late", [lambda session: session.update({"a": 1}), SessionStore.cycle_key])
def test_a_late_request_does_not_undo_a_logout_everywhere(store: raftstate.Client, late: Any) -> None:
    def view(request: Any) -> None:
        assert request.session["_auth_user_id"] == "7"
        assert [each.end() for each in store.sessions(owner="7")] == [True]
        late(request.session)

    key = ask(log_in)
    with pytest.raises(SessionInterrupted):
        ask(view, key)
    assert list(store.sessions()) == []


@pytest.mark.gate
@pytest.mark.usefixtures("store")
def test_requests_that_each_change_the_key_all_stay_logged_in() -> None:
    old = ask(log_in)
    sessions = [SessionStore(old) for _ in range(3)]
    assert [session["_auth_user_id"] for session in sessions] == ["7"] * 3
    for session in sessions:
        session.cycle_key()
    for session in sessions:
        session["_auth_user_hash"] = "new"
        session.save()
    found = [SessionStore(session.session_key) for session in sessions]
    assert [(each["_auth_user_id"], each["_auth_user_hash"]) for each in found] == [("7", "new")] * 3
    assert not SessionStore().exists(old)


@pytest.mark.gate
@pytest.mark.usefixtures("store")
def test_a_late_request_without_changes_does_not_send_a_dead_key() -> None:
    def view(request: Any) -> None:
        assert request.session["_auth_user_id"] == "7"
        SessionStore(key).cycle_key()
        request.session.modified = True

    key = ask(log_in)
    with pytest.raises(SessionInterrupted):
        ask(view, key)


@pytest.mark.usefixtures("store")
def test_requests_that_meet_are_merged_and_values_go_through_the_serializer() -> None:
    key = ask(lambda request: request.session.update({"by number": {1: (2,)}}))
    sessions = [SessionStore(key) for _ in range(3)]
    for session in sessions:
        session.setdefault("cart", []).append("book")
        session["n"] = session.get("n", 0) + 1
    for session in sessions:
        session.save()
    assert SessionStore(key).load() == {"by number": {"1": [2]}, "cart": ["book"] * 3, "n": 3}
    assert ask(lambda request: request.session.clear(), key) == key
    assert SessionStore(key).load() == {}


def test_a_fixed_end_holds_and_clearsessions_deletes(store: raftstate.Client, clock_ms: list[int]) -> None:
    key = ask(lambda request: request.session.set_expiry(timedelta(days=10)))
    clock_ms.append(9 * 86_400_000)
    assert SessionStore().exists(key)
    clock_ms.append(86_400_000)
    assert not SessionStore().exists(key)
    call_command("clearsessions")
    assert store.range(prefix="\x07web session").kvs == ()


@pytest.mark.gate
@pytest.mark.usefixtures("store")
def test_add_and_incr_are_atomic() -> None:
    cache = RaftCache("", {"TIMEOUT": None})
    with ThreadPoolExecutor(8) as threads:
        assert sum(threads.map(lambda _: cache.add("n", 0), range(8))) == 1
        assert sorted(threads.map(lambda _: cache.incr("n"), range(16))) == list(range(1, 17))

    async def count() -> list[int]:
        return await asyncio.gather(*(cache.aincr("n") for _ in range(4)))

    assert sorted(asyncio.run(count())) == [17, 18, 19, 20]


def test_incr_takes_one_request_and_keeps_the_timeout(store: raftstate.Client, clock_ms: list[int]) -> None:
    cache = RaftCache("", {})
    cache.set("n", 0, timeout=100)
    cache.incr("n")
    with counting(django_client.client("")) as cost:
        assert cache.incr("n", 5) == 6
    assert (cost.reads, cost.writes) == (0, 1)
    clock_ms[0] += 200_000
    with pytest.raises(ValueError, match="has no key 'n'"):
        cache.incr("n")
    assert store.upkeep()["cache"] == 1


@pytest.mark.gate
def test_expired_entries_go_with_new_ones_and_upkeep(store: raftstate.Client, clock_ms: list[int]) -> None:
    cache = RaftCache("", {})
    cache.set_many({f"{'long' * 30}{number}": number for number in range(5)}, 60)
    cache.set("later", 1, 120)
    clock_ms.append(66_000)
    cache.set_many({f"new{number}": number for number in range(32)})
    assert store.upkeep()["cache"] == 0
    clock_ms.append(66_000)
    assert (store.upkeep()["cache"], cache.get("new1")) == (1, 1)
    cache.clear()
    assert store.range(prefix="\x07django cache").kvs == ()


@pytest.mark.usefixtures("store", "clock_ms")
def test_fragments_of_templates_need_no_pickle_and_other_objects_name_it() -> None:
    engine = Engine(libraries={"cache": "django.templatetags.cache"})
    template = engine.from_string("{% load cache %}{% cache 60 part %}<b>{{ n }}</b>{% endcache %}")
    assert [template.render(Context({"n": n})) for n in (1, 2)] == ["<b>1</b>"] * 2
    with pytest.raises(InvalidArgumentError, match='"SERIALIZER": "pickle"'):
        RaftCache("", {}).set("page", HttpResponse())


def described(value: Any) -> Any:
    """Return what tells a value from an equal one of another type or time zone."""
    if isinstance(value, dict | list | tuple):
        return type(value), [*map(described, value.items() if isinstance(value, dict) else value)]
    return type(value), repr(value)


def test_the_cache_returns_what_it_was_given(store: raftstate.Client) -> None:
    zones = None, UTC, ZoneInfo("Europe/Berlin"), ZoneInfo("UTC"), timezone(timedelta(hours=-3))
    named = timezone(timedelta(hours=1), "CET"), timezone(timedelta(), "GMT")
    times = [datetime(2026, 10, 25, 2, 30, tzinfo=zone) for zone in (*zones, *named)]
    html = SafeString("<b>")
    values = {
        "html": html,
        "rows": [(1, "<i>", html), (), [None, True, 0.5, b"x", UUID(int=1)]],
        "times": {0: times, b"1": (times[2].replace(fold=1),), "2": {}},
    }
    cache = RaftCache("", {})
    cache.set_many(values)
    assert cache.touch("html")
    assert described(cache.get_many(values)) == described(values)
    assert described(cache.incr("html", "<i>")) == described("<b><i>")
    # A program that knows no types reads the plain value.
    [entry] = store._run(CacheRows(store._async).get_many([cache.make_key("rows")]))
    assert codec.decode(entry.value)[:2] == [[1, "<i>", "<b>"], []]


@pytest.mark.usefixtures("store")
def test_the_cache_refuses_what_it_would_change() -> None:
    cache = RaftCache("", {})
    for value in (
        QueryDict("a=1&a=2", encoding="utf-8"),
        Counter("a"),
        HTTPStatus.OK,
        namedtuple("Point", "x")(1),
        make_dataclass("Point", "x")(1),
        type("Moment", (datetime,), {})(2026, 1, 1),
        {SafeString("a"): 1},
        {1},
    ):
        with pytest.raises(InvalidArgumentError, match=r'value\[0\].*"SERIALIZER": "pickle"'):
            cache.set("k", [value])
    assert not cache.has_key("k")


@pytest.mark.usefixtures("store")
def test_the_cache_takes_the_time_of_a_frozen_clock() -> None:
    frozen = pytest.importorskip("freezegun.api").FakeDatetime(2026, 1, 1, tzinfo=UTC)
    assert RaftCache("", {}).get_or_set("k", frozen) == frozen


@pytest.mark.usefixtures("store")
@pytest.mark.parametrize("timeout", [math.inf, 10**30])
def test_an_endless_timeout_never_ends(clock_ms: list[int], timeout: float) -> None:
    cache = RaftCache("", {})
    cache.set("k", 1, timeout)
    clock_ms.append(86_400_000)
    assert cache.get("k") == 1


@pytest.mark.usefixtures("store")
def test_wrong_settings_are_explained() -> None:
    for wrong, said in (
        ("a URL", "got str"),
        ({"url": ""}, r"got \['url'\]"),
        ({"TIMEOUT": 0}, "timeout must"),
        ({"TEST": {"url": ""}}, r"RAFTSTATE\['TEST'\] must be a dict .* got \['url'\]"),
    ):
        with override_settings(RAFTSTATE=wrong), pytest.raises(ImproperlyConfigured, match=said):
            django_client.client()
    with pytest.raises(ImproperlyConfigured, match="SERIALIZER must name"):
        RaftCache("", {"OPTIONS": {"SERIALIZER": "math"}})


@pytest.mark.gate
@pytest.mark.usefixtures("store")
def test_a_number_as_key_comes_back_as_text() -> None:
    key = ask(lambda request: request.session.update({7: 1}))
    ask(lambda request: request.session.update({7: 2}), key)
    assert dict(SessionStore(key).items()) == {"7": 2}
