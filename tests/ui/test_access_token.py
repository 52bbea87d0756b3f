"""Without users, only somebody who can read the account's access token gets in."""

from __future__ import annotations

import re
import time
from unittest import mock
from urllib.parse import urlencode

import pytest
from starlette.requests import Request
from starlette.responses import Response

from raftstate.cli._shared.private import access_token
from raftstate.supervisor import free_ports
from raftstate.ui.guard import Guard
from raftstate.ui.logins import LOGIN_S, Visitors
from raftstate.ui.routes import FOLLOWS, STEPS, VIEWS, WRITES
from tests.ui.serving import serving

pytestmark = [pytest.mark.processes, pytest.mark.gate]


@pytest.mark.parametrize("kind", ["cluster", "embedded:", "sqlite:///"])
def test_a_stranger_reads_and_changes_nothing(kind, cluster, tmp_path):
    with serving(cluster.url if kind == "cluster" else f"{kind}{tmp_path}/state") as server:
        nobody = server.as_stranger()
        name, _, cookie = server.headers["Cookie"].partition("=")
        form = re.search(r'name="page_token" value="(\w+)"', nobody.ask("/login").text)[1]
        for stranger in (
            nobody.having(X_Page_Token=form),
            nobody.having(Authorization="Bearer wrong"),
            nobody.having(Authorization=f"Bearer {access_token('mcp').text}"),
            nobody.having(Cookie=f"{name}=9{cookie}"),
            nobody.having(Cookie=f"{name}=é.é"),
        ):
            reads = ["me", *VIEWS, *STEPS, *(f"follow/{each}" for each in FOLLOWS)]
            assert {stranger.ask(f"/api/{each}").status for each in reads} == {401}
            assert {stranger.ask(f"/api/{each}", b"{}").status for each in (*STEPS, *WRITES)} == {401}
            assert stranger.ask("/keys").headers["location"] == "/login?next=/keys"
        for wrong in ("", "wrong", "é"):
            assert nobody.ask("/login", token=wrong).status == 401
            assert (
                nobody.ask("/login", urlencode({"token": wrong, "page_token": form}).encode()).status == 401
            )
        # Everybody can read the form's token, so it must be no good for a change.
        assert server.having(X_Page_Token=form).ask("/api/job/add", b'{"queue": "q"}').status == 403

        token = access_token("ui").text
        assert nobody.ask("/login", urlencode({"token": token, "page_token": form}).encode()).status == 303
        program = nobody.having(Authorization=f"Bearer {token}")
        assert program.ask("/api/job/add", b'{"queue": "q"}').status == 200


def test_the_link_and_its_login_outlast_a_restart_until_the_file_is_deleted(cluster):
    port = "--port", free_ports(1)[0]
    with serving(cluster.url, *port) as first:
        assert access_token("ui").text not in first.headers["Cookie"]
    with serving(cluster.url, *port) as second:
        assert (second.link, first.ask("/api/me").status) == (first.link, 200)
    access_token("ui").file.unlink()
    with serving(cluster.url, *port) as third:
        assert (third.link != first.link, first.ask("/api/me").status) == (True, 401)


async def test_a_login_by_the_link_ends_and_is_good_for_one_port():
    def request(cookie: str) -> Request:
        return Request({"type": "http", "path": "/", "headers": [(b"cookie", cookie.encode())]})

    guard, other = (Guard(Visitors(None, 1), port, "secret") for port in (1, 2))
    await guard.log_in(request(""), "secret", response := Response())
    cookie = response.headers["set-cookie"].partition(";")[0]
    assert guard.is_logged_in(request(cookie))
    assert not other.is_logged_in(request(cookie.replace("ui_1=", "ui_2=")))
    with mock.patch("time.time", return_value=time.time() + LOGIN_S + 1):
        assert not guard.is_logged_in(request(cookie))
