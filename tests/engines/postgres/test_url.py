"""URLs of PostgreSQL, and that their passwords stay secret."""

from __future__ import annotations

import logging
import traceback
from pathlib import Path

import pytest

import raftstate
from raftstate.client.connection.url import parse_url
from raftstate.engines.postgres.login import options_of
from raftstate.supervisor import free_ports
from tests.support.postgres_server import ON_POSTGRES, PostgresServer, marked

SECRET = "hunter2"


@pytest.mark.parametrize(
    ("url", "endpoint", "options"),
    [
        ("postgresql://app@db/app", "postgresql://app@db/app", {}),
        ("postgres://app:p%2Fw@d@a:1,b:2/app", "postgresql://app@a:1,b:2/app", {"password": "p/w@d"}),
        ("postgresql+psycopg:///app?host=%2Frun&schema=s", "postgresql:///app?schema=s", {"host": "/run"}),
        ("postgresql://[::1]:5/app?password=a@b&poll=0.2", "postgresql://[::1]:5/app", {"password": "a@b"}),
        (
            "postgresql:///a?host=b:1&host=[::1]:2&host=c",
            "postgresql:///a",
            {"host": "b,::1,c", "port": "1,2,"},
        ),
        (
            "postgresql:///a?options=-c+x%3D1&sslkey=a+b",
            "postgresql:///a",
            {"options": "-c x=1", "sslkey": "a+b"},
        ),
        (
            "postgresql+psycopg:///a?sslkey=a+b&password=a+b",
            "postgresql:///a",
            {"sslkey": "a b", "password": "a+b"},
        ),
        (
            "postgresql+asyncpg:///a?ssl=True&statement_cache_size=0",
            "postgresql:///a",
            {"sslmode": "require"},
        ),
    ],
)
def test_the_endpoint_has_no_password_and_no_options(
    url: str, endpoint: str, options: dict[str, str]
) -> None:
    parsed = parse_url(url)
    assert (parsed.endpoints, parsed.postgres.options) == ((endpoint,), options)
    assert "password" not in repr(parsed)


@pytest.mark.parametrize(
    "rest",
    [
        f"app:{SECRET}/x@db/app",
        f"app:1/{SECRET}@db/app",
        f"app:1?{SECRET}=@db/app",
        f"app:1/{SECRET}?a=@db/app",
        f"app:{SECRET}?x@db/app",
        f"app:{SECRET}/app",
        f"db/app?password=a&{SECRET}",
        f"app:{SECRET}@db/app?schema=Big",
        f"app:{SECRET}@db/app?poll=0",
        f"app:{SECRET}@db/app?lost_commits=yes",
    ],
)
def test_a_malformed_url_is_not_repeated(rest: str) -> None:
    with pytest.raises(raftstate.ConfigError) as raised:
        parse_url(f"postgresql://{rest}")
    assert SECRET not in "".join(traceback.format_exception(raised.value))


@marked(ON_POSTGRES)
def test_the_url_wins_then_the_service_file_then_the_environment_then_our_defaults(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "services").write_text(
        "[shop]\nconnect_timeout=8\nkeepalives_idle=9\ntarget_session_attrs=any\n"
    )
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    monkeypatch.setenv("PGCONNECT_TIMEOUT", "7")
    monkeypatch.setenv("PGTARGETSESSIONATTRS", "standby")
    for query, expected in {
        "": ["7", "4", "read-write"],
        "service=shop": ["8", "9", "read-write"],
        "service=shop&connect_timeout=2&target_session_attrs=primary": ["2", "9", "primary"],
    }.items():
        options = options_of(parse_url(f"postgresql:///app?host={tmp_path}&{query}").postgres)
        assert [
            options[name] for name in ("connect_timeout", "keepalives_idle", "target_session_attrs")
        ] == expected


@marked(ON_POSTGRES)
def test_errors_name_their_cause_and_never_the_password(
    postgres: PostgresServer, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    right, [closed] = postgres.database_url, free_ports(1)
    for url, kind, cause in [
        (right.replace(postgres.password, SECRET), raftstate.UnauthenticatedError, "authentication failed"),
        (right.replace(f":{postgres.password}@", "@"), raftstate.UnauthenticatedError, "PGPASSWORD"),
        (right.replace(postgres.password, "***"), raftstate.UnauthenticatedError, "hide_password=False"),
        (right + "x", raftstate.ConfigError, 'database "appx" does not exist.* create it'),
        (f"{right}?pasword={SECRET}", raftstate.ConfigError, "pasword"),
        (right.removesuffix("app") + "postgres", raftstate.PermissionDeniedError, "create it.*AUTHORIZATION"),
        (right.replace(f":{postgres.port}/", f":{closed}/"), raftstate.NoLeaderError, "^no primary.*refused"),
    ]:
        with raftstate.connect(url, timeout=2 if kind is raftstate.NoLeaderError else 60) as store:
            with pytest.raises(kind, match=cause) as raised:
                store.put("a", b"")
            shown = "".join(traceback.format_exception(raised.value)) + caplog.text + str(store.endpoints)
        assert SECRET not in shown
        assert postgres.password not in shown
