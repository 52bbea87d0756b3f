"""Tests the middleware for web sessions: with plain ASGI, and in FastAPI."""

import asyncio
import enum
import inspect
import re
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Any

import pytest

import raftstate
from raftstate.errors import InvalidArgumentError
from raftstate.integrations.asgi import SessionMiddleware
from raftstate.models import AsyncWebSession
from raftstate.models.base import records

View = Callable[[AsyncWebSession], Awaitable[object]]


async def ask(
    store: raftstate.AsyncClient, view: View, id: str = "", status: int = 200, **options: Any
) -> tuple[str | None, list[dict[str, Any]]]:
    """Make a request. Return the cookie that it sets, and all sessions as they were when its answer left."""
    answers: list[Any] = []

    async def app(scope: Any, _: Any, send: Any) -> None:
        await view(scope["session"])
        await send({"type": "http.response.start", "status": status, "headers": [(b"vary", b"Accept")]})

    async def send(message: Any) -> None:
        assert [value for name, value in message["headers"] if name == b"vary"] == [b"Accept", b"Cookie"]
        answers.append(dict(message["headers"]).get(b"set-cookie", b"").decode() or None)
        answers.append([each async for each in store.sessions()])

    headers = [(b"cookie", b"broken; \xff=1"), (b"cookie", f"my_session=x; session={id}; b=2".encode())]
    await SessionMiddleware(app, store, **options)({"type": "http", "headers": headers}, None, send)
    cookie, sessions = answers
    return cookie, sessions


async def look(session: AsyncWebSession) -> None:
    session.get("cart")


async def buy(session: AsyncWebSession) -> None:
    session.setdefault("cart", []).append("book")


async def log_in(session: AsyncWebSession) -> None:
    session.log_in("ann")


def id_in(cookie: str | None) -> str:
    match = re.fullmatch(
        r"session=(\w{40}); Max-Age=34560000; Path=/; HttpOnly; SameSite=Lax; Secure", cookie
    )
    assert match, cookie
    return match[1]


async def test_the_session_is_saved_before_the_answer_and_the_cookie_follows_its_id(store: Any) -> None:
    assert await ask(store, look) == (None, [])
    cookie, sessions = await ask(store, buy, "a" * 40)
    assert sessions == [{"cart": ["book"]}]
    old = id_in(cookie)
    assert await ask(store, buy, old) == (None, [{"cart": ["book", "book"]}])
    new = id_in((await ask(store, log_in, old))[0])
    assert (await ask(store, look, old))[0] is None  # it would delete the new cookie
    assert await ask(store, AsyncWebSession.end, new) == (
        "session=; Max-Age=0; Path=/; HttpOnly; SameSite=Lax; Secure",
        [],
    )


async def test_a_request_that_fails_or_comes_too_late_saves_nothing(store: Any) -> None:
    assert await ask(store, buy, status=503) == (None, [])
    id = id_in((await ask(store, log_in))[0])

    async def late(session: AsyncWebSession) -> None:
        await store.session(id).end()
        session.log_in("ann")

    assert await ask(store, late, id) == (None, [])


async def test_the_cookie_has_the_chosen_attributes(store: Any) -> None:
    options = {"max_age": None, "secure": False, "same_site": "strict", "path": "/a", "domain": "example.org"}
    cookie, _ = await ask(store, buy, cookie="sid", **options)
    assert re.fullmatch(r"sid=\w{40}; Path=/a; HttpOnly; SameSite=Strict; Domain=example.org", cookie)


@pytest.mark.parametrize(
    "options",
    [
        {"store": "127.0.0.1:1"},
        {"keep": -1},
        {"cookie": "a b"},
        {"path": "/; Secure"},
        {"domain": ""},
        {"max_age": 0},
        {"same_site": "none", "secure": False},
    ],
)
async def test_wrong_options_are_refused_at_the_start(options: dict[str, Any]) -> None:
    async with raftstate.connect_async("127.0.0.1:1") as unused:
        with pytest.raises(InvalidArgumentError, match=f"^{next(iter(options))} must be"):
            SessionMiddleware(look, **{"store": unused, **options})


@pytest.mark.gate
def test_fastapi_has_the_session_in_all_kinds_of_endpoints(url: str) -> None:
    fastapi = pytest.importorskip("fastapi")
    from contextlib import asynccontextmanager

    import anyio.from_thread
    from fastapi.testclient import TestClient

    store = raftstate.connect_async(url, timeout=60)

    @asynccontextmanager
    async def lifespan(_: Any) -> Any:
        async with store:
            yield

    app = fastapi.FastAPI(lifespan=lifespan)
    app.add_middleware(SessionMiddleware, store=store)

    @app.post("/count")
    def count(request: fastapi.Request) -> Any:
        request.session["n"] = request.session.get("n", 0) + 1
        return {"n": request.session["n"], "all": request.session}

    @app.post("/logout")
    def log_out(request: fastapi.Request) -> None:
        anyio.from_thread.run(request.session.end)

    @app.post("/wrong")
    async def wrong(request: fastapi.Request) -> None:
        request.session["n"] = {"a set"}

    @app.websocket("/socket")
    async def socket(websocket: fastapi.WebSocket) -> None:
        websocket.session["n"] += 10
        await websocket.accept()
        await websocket.send_json(websocket.session)
        await websocket.close()

    with TestClient(app, base_url="https://testserver", raise_server_exceptions=False) as browser:
        assert [browser.post("/count").json()["n"] for _ in range(2)] == [1, 2]
        assert browser.post("/wrong").status_code == 500
        with browser.websocket_connect("wss://testserver/socket") as connection:
            assert connection.receive_json() == {"n": 12}
        assert browser.post("/count").json() == {"n": 13, "all": {"n": 13}}
        browser.post("/logout")
        assert browser.post("/count").json()["n"] == 1


@pytest.mark.parametrize("log_out", [AsyncWebSession.clear, lambda session: session.pop("cart")])
async def test_a_cookie_from_before_a_logout_opens_nothing(store: Any, log_out: Any) -> None:
    async def leave(session: AsyncWebSession) -> None:
        log_out(session)

    old = id_in((await ask(store, buy))[0])
    new = id_in((await ask(store, leave, old))[0])
    assert await ask(store, buy, f"{old}; session=foreign; session={new}") == (None, [{"cart": ["book"]}])
    assert id_in((await ask(store, buy, old))[0]) not in (old, new)


async def flash(session: AsyncWebSession) -> None:
    session["flash"] = "Thanks"


async def show(session: AsyncWebSession) -> None:
    del session["flash"]


async def clear(session: AsyncWebSession) -> None:
    session.clear()


async def bring_back(session: AsyncWebSession) -> None:
    session["flash"] = "This key may have been a login."
    await buy(session)
    await session.save()
    session["flash"] = "again"


@pytest.mark.parametrize(
    ("others", "slow", "left"),
    [
        ([show], buy, {"cart": ["book"]}),
        ([show, buy], buy, {"cart": ["book", "book"]}),
        ([show, flash, show], buy, {"cart": ["book"]}),
        ([show], bring_back, {"cart": ["book"]}),
        ([show, buy], show, {"cart": ["book"]}),
        ([log_in], show, {"flash": "Thanks"}),
        ([clear], buy, {}),
        ([show, clear], buy, {}),
        ([show, log_in], buy, {}),
    ],
)
async def test_a_slow_request_outlives_a_flash_message_but_no_logout_and_leaves_the_cookie_alone(
    store: Any, monkeypatch: Any, others: list[View], slow: View, left: dict[str, Any]
) -> None:
    ids = [id_in((await ask(store, flash))[0])]
    renewal_ms = records.now_ms() + 7_200_000
    monkeypatch.setattr(records, "now_ms", lambda: renewal_ms)

    async def overtaken(session: AsyncWebSession) -> None:
        for view in others:
            cookie, _ = await ask(store, view, ids[-1])
            ids.append(id_in(cookie) if cookie else ids[-1])
        await slow(session)

    assert await ask(store, overtaken, ids[0], renew=True) == (None, [left])
    async with store.session(ids[0]) as old, store.session(ids[-1]) as new:
        assert (old.stored, new.stored) == (False, True)


async def test_a_late_request_does_not_overwrite_the_values_of_the_next_visitor(store: Any) -> None:
    async def next_visitor(session: AsyncWebSession) -> None:
        session.update(user="bob", role="guest")

    old = id_in((await ask(store, flash))[0])
    async with store.session(old) as late:
        new = id_in((await ask(store, show, old))[0])
        await ask(store, next_visitor, new)
        for role in ("editor", "admin"):
            late.update(role=role, page=role)
            assert await late.save()
    async with store.session(new) as session:
        assert dict(session) == {"user": "bob", "role": "guest", "page": "admin"}


async def test_a_late_login_does_not_take_over_an_emptied_session(store: Any) -> None:
    old = id_in((await ask(store, flash))[0])
    async with store.session(old) as late:
        new = id_in((await ask(store, show, old))[0])
        await buy(late)
        assert await late.save()
        late.log_in("ann")
    async with store.session(new) as session:
        assert (session.stored, session.owner, late.stored) == (True, None, True)


@pytest.mark.parametrize("renew", [False, True])
async def test_the_server_enforces_max_age(store: Any, monkeypatch: Any, renew: bool) -> None:
    now_ms, stored = records.now_ms(), []

    async def note(session: AsyncWebSession) -> None:
        stored.append(session.stored)

    monkeypatch.setattr(records, "now_ms", lambda: now_ms)
    id = id_in((await ask(store, buy))[0])
    for seconds in (40, 40, 61):
        now_ms += seconds * 1_000
        cookie, _ = await ask(store, note, id, max_age=60, renew=renew)
        assert (cookie or "").startswith(f"session={id}; Max-Age=60;") == (renew and stored[-1])
    assert stored == [True, renew, False]


async def test_keys_and_values_are_taken_as_json_takes_them(store: Any) -> None:
    size = enum.StrEnum("Size", ["big"]).big

    async def fill(session: Any) -> None:
        session.update({7: OrderedDict({size: Counter("a")}), size: [size, HTTPStatus.OK]})
        assert session[7]

    assert (await ask(store, fill))[1] == [{"7": {"big": {"a": 1}}, "big": ["big", 200]}]


def _warned(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.name == "raftstate.integrations.asgi"]


@pytest.mark.filterwarnings("ignore:coroutine 'AsyncWebSession.* was never awaited")
@pytest.mark.parametrize("call", ["clear", "end", "delete"])
async def test_a_logout_that_does_nothing_is_logged_once(store: Any, caplog: Any, call: str) -> None:
    async def log_out(session: AsyncWebSession) -> None:
        getattr(session, call)()

    for _ in range(2):
        _, sessions = await ask(store, log_out, id_in((await ask(store, log_in))[0]))
    assert [each.owner for each in sessions] == ["ann", "ann"]
    [line] = _warned(caplog)
    assert f"`session.{call}()`" in line
    assert line.endswith("call `await request.session.end()`")


async def test_a_right_logout_or_login_is_not_logged(store: Any, caplog: Any) -> None:
    later = []

    async def clear(session: AsyncWebSession) -> None:
        session.clear()

    async def log_in_again(session: AsyncWebSession) -> None:
        session.clear()
        session.log_in("ann")
        await session.save()

    async def log_out(session: AsyncWebSession) -> None:
        session.clear()
        assert await session.end()

    async def log_out_later(session: AsyncWebSession) -> None:
        assert inspect.iscoroutinefunction(session.end)  # Starlette's background tasks ask that
        later.append(session.end())

    for first, view in ((buy, clear), (log_in, log_in_again), (log_in, log_out), (log_in, log_out_later)):
        await ask(store, view, id_in((await ask(store, first))[0]))
    assert await asyncio.create_task(later.pop())
    assert _warned(caplog) == []
