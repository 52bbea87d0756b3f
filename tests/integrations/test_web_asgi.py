"""Tests the middleware for web sessions: with plain ASGI, and in FastAPI."""

import asyncio
import enum
import re
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from http import HTTPStatus
from typing import Any

import pytest

import raftstate
from raftstate.errors import FailedPreconditionError, IndefiniteError, InvalidArgumentError
from raftstate.integrations.asgi import SessionMiddleware
from raftstate.models import AsyncWebSession
from raftstate.models.base import records
from raftstate.models.web_session import request as session_requests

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
        assert [value for name, value in message["headers"] if name == b"vary"] == [b"Accept, Cookie"]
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

    @app.post("/logout/later")
    def log_out_later(request: fastapi.Request, tasks: fastapi.BackgroundTasks) -> None:
        tasks.add_task(request.session.end)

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
        for path in ("/logout", "/logout/later"):
            browser.post(path)
            assert browser.post("/count").json()["n"] == 1


async def test_a_cookie_from_before_the_last_key_was_removed_opens_nothing(store: Any) -> None:
    async def leave(session: AsyncWebSession) -> None:
        session.pop("cart")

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
    session["flash"] = "Goodbye"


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
        ([clear], buy, {"flash": "Goodbye"}),
        ([show, clear], buy, {"flash": "Goodbye"}),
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


# ---- logouts


@pytest.mark.parametrize("status", [200, 503])
@pytest.mark.parametrize(
    ("first", "call"), [(buy, "clear"), (log_in, "clear"), (log_in, "end"), (log_in, "delete")]
)
async def test_a_logout_needs_no_await(store: Any, first: View, call: str, status: int) -> None:
    async def log_out(session: AsyncWebSession) -> None:
        getattr(session, call)()
        assert session.owner is None

    cookie, sessions = await ask(store, log_out, id_in((await ask(store, first))[0]), status)
    assert (sessions, "Max-Age=0" in (cookie or "")) == ([], status == 200)


@pytest.mark.parametrize("first", [buy, log_in])
async def test_a_logout_holds_if_the_application_raises(store: Any, first: View) -> None:
    async def fail(session: AsyncWebSession) -> None:
        session.clear()
        await buy(session)
        raise KeyError

    with pytest.raises(KeyError):
        await ask(store, fail, id_in((await ask(store, first))[0]))
    assert [each async for each in store.sessions()] == []


@pytest.mark.parametrize(("then", "left"), [(flash, (None, {"flash": "Thanks"})), (log_in, ("ann", {}))])
async def test_what_follows_a_logout_goes_into_a_new_session(store: Any, then: View, left: Any) -> None:
    async def view(session: AsyncWebSession) -> None:
        await buy(session)
        session.clear()
        await then(session)

    cookie, [session] = await ask(store, view, old := id_in((await ask(store, log_in))[0]))
    assert (session.owner, session) == left
    assert id_in(cookie).startswith(session.handle)
    assert not old.startswith(session.handle)


async def test_end_can_be_a_task(store: Any) -> None:
    async def log_out(session: AsyncWebSession) -> None:
        assert await asyncio.create_task(session.end())
        assert [each async for each in store.sessions()] == []

    await ask(store, log_out, id_in((await ask(store, log_in))[0]))


# ---- after the headers


START = {"type": "http.response.start", "status": 200}
BODY = {"type": "http.response.body"}


async def serve(store: Any, app: Any, id: str, kind: str = "http") -> list[Any]:
    """Run an application. Return all sessions as they were at each message, and at the end."""
    seen = []

    async def note(_: Any = None) -> None:
        seen.append([dict(each) async for each in store.sessions()])

    scope = {"type": kind, "headers": [(b"cookie", f"session={id}".encode())]}
    await SessionMiddleware(lambda scope, *rest: app(scope["session"], *rest), store)(scope, note, note)
    await note()
    return seen


async def test_a_stream_saves_before_each_part_and_a_background_task_at_its_end(store: Any) -> None:
    async def app(session: AsyncWebSession, _: Any, send: Any) -> None:
        for message in (START, BODY, BODY):
            await send(message)
            session["n"] = session.get("n", 0) + 1

    seen = await serve(store, app, id_in((await ask(store, log_in))[0]))
    assert seen == [[{}], [{"n": 1}], [{"n": 2}], [{"n": 3}]]


async def test_a_websocket_saves_before_it_waits_and_after_it_is_cut(store: Any) -> None:
    async def app(session: AsyncWebSession, receive: Any, send: Any) -> None:
        await send({"type": "websocket.accept"})
        await buy(session)
        await receive()
        assert [each async for each in store.sessions()] == [{"cart": ["book"]}]
        await buy(session)
        raise ConnectionError

    with pytest.raises(ConnectionError):
        await serve(store, app, id_in((await ask(store, log_in))[0]), "websocket")
    assert [each async for each in store.sessions()] == [{"cart": ["book"] * 2}]


async def test_a_websocket_that_is_refused_saves(store: Any) -> None:
    async def app(session: AsyncWebSession, _: Any, send: Any) -> None:
        await buy(session)
        await send({"type": "websocket.close"})

    seen = await serve(store, app, id_in((await ask(store, log_in))[0]), "websocket")
    assert seen == [[{"cart": ["book"]}]] * 2


async def test_a_websocket_that_is_refused_keeps_the_id_that_the_visitor_has(store: Any) -> None:
    async def app(session: AsyncWebSession, _: Any, send: Any) -> None:
        await log_in(session)
        await flash(session)
        await send({"type": "websocket.close"})

    await serve(store, app, id := id_in((await ask(store, buy))[0]), "websocket")
    async with store.session(id) as session:
        assert (session.owner, session) == (None, {"cart": ["book"]})


@pytest.mark.parametrize("first", [buy, log_in])
async def test_a_websocket_logs_out_also_what_was_saved_since_it_began(store: Any, first: View) -> None:
    async def app(session: AsyncWebSession, _: Any, send: Any) -> None:
        await send({"type": "websocket.accept"})
        await ask(store, flash, id)
        session.clear()

    id = id_in((await ask(store, first))[0])
    assert (await serve(store, app, id, "websocket"))[-1] == []


@pytest.mark.parametrize("other", [log_in, clear])
async def test_a_websocket_learns_of_each_change_that_is_lost(store: Any, other: View) -> None:
    async def app(session: AsyncWebSession, receive: Any, send: Any) -> None:
        await send({"type": "websocket.accept"})
        await ask(store, other, id)
        for _ in range(2):
            await buy(session)
            with pytest.raises(FailedPreconditionError, match=r"session\['cart'\] was not saved"):
                await receive()
            await receive()
        await buy(session)
        assert not await session.save()  # then the application knows, and gets no error

    id = id_in((await ask(store, flash))[0])
    assert [list(each) for each in (await serve(store, app, id, "websocket"))[-1]] == [["flash"]]


async def test_a_failed_response_saves_nothing_later(store: Any) -> None:
    async def app(session: AsyncWebSession, _: Any, send: Any) -> None:
        await buy(session)
        await send(START | {"status": 500})
        await send(BODY)

    assert await serve(store, app, id_in((await ask(store, log_in))[0])) == [[{}]] * 3


@pytest.mark.parametrize("meanwhile", ["another save", "a cancel", "a lost answer", "a logout"])
async def test_a_change_counts_once_whatever_meets_its_save(
    store: Any, monkeypatch: Any, meanwhile: str
) -> None:
    id = id_in((await ask(store, log_in))[0])
    real_send, written, goes_on = session_requests.send, asyncio.Event(), asyncio.Event()

    async def slow_send(*arguments: Any) -> Any:
        done = await real_send(*arguments)
        written.set()
        await goes_on.wait()
        if meanwhile == "a lost answer":
            raise IndefiniteError("lost")
        return done

    async def app(session: AsyncWebSession, _: Any, send: Any) -> None:
        await send(START)
        monkeypatch.setattr(session_requests, "send", slow_send)
        await buy(session)
        tasks = [asyncio.create_task(send(BODY))]
        await written.wait()
        if meanwhile == "a cancel":
            tasks[0].cancel()
        elif meanwhile == "a logout":
            session.clear()
        tasks.append(asyncio.create_task(session.save()))
        await asyncio.sleep(0)
        goes_on.set()
        await asyncio.gather(*tasks, return_exceptions=True)
        assert session.owner == (None if meanwhile == "a logout" else "ann")

    with pytest.raises(IndefiniteError) if meanwhile == "a lost answer" else nullcontext():
        await serve(store, app, id)
    left = [each async for each in store.sessions()]
    assert left == ([] if meanwhile == "a logout" else [{"cart": ["book"]}])


@pytest.mark.parametrize("late", [buy, log_in])
async def test_what_needs_a_new_cookie_is_refused_after_the_headers(store: Any, late: View) -> None:
    async def app(session: AsyncWebSession, _: Any, send: Any) -> None:
        await send(START)
        await late(session)
        await send(BODY)

    with pytest.raises(FailedPreconditionError, match="before the response begins"):
        await serve(store, app, "")
    assert [each async for each in store.sessions()] == []


@pytest.mark.parametrize(
    ("lines", "line"),
    [
        ([], b"Cookie"),
        ([(b"Vary", b"Origin"), (b"vary", b"Accept,Range")], b"Origin, Accept, Range, Cookie"),
        ([(b"vary", b"cookie, Origin")], b"cookie, Origin"),
        ([(b"vary", b"*")], b"*"),
    ],
)
async def test_a_response_has_one_vary_line(store: Any, lines: list[Any], line: bytes) -> None:
    sent = asyncio.Queue()
    middleware = SessionMiddleware(lambda _, __, send: send(START | {"headers": iter(lines)}), store)
    await middleware({"type": "http", "headers": []}, None, sent.put)
    assert sent.get_nowait()["headers"] == [(b"vary", line)]
