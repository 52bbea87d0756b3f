from __future__ import annotations

import re

import pytest

from raftstate._util.address import ADDRESS_FORM, check_new_address, hide_secrets, is_loopback, split_address
from raftstate.errors import ConfigError


@pytest.mark.parametrize(
    "address",
    ["", ":1", "a", "a:", "a:b", "a:0", "a:65536", "::1:80", "a:-1", "a:²", "[]:1", "a/b:1", "u@a:1"],
)
def test_invalid_addresses_are_refused(address: str) -> None:
    with pytest.raises(ConfigError) as caught:
        split_address(address)
    assert caught.value.message == f"{address!r} is not {ADDRESS_FORM}"


def test_addresses_are_split() -> None:
    assert split_address("a.example:80") == ("a.example", 80)
    assert split_address("127.0.0.1:1") == ("127.0.0.1", 1)
    assert split_address("[::1]:65535") == ("::1", 65535)


@pytest.mark.parametrize("host", ["127.0.0.1", "127.8.9.10", "::1", "localhost"])
def test_loopback_hosts_are_recognised(host: str) -> None:
    assert is_loopback(host)


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "", "192.168.1.7", "example.org", "localhost.example.org"])
def test_other_hosts_are_not_loopback(host: str) -> None:
    assert not is_loopback(host)


@pytest.mark.parametrize(
    ("host", "wrong"), [("10.77.O.6", "O"), ("10.77.0.256", "256"), ("10.7l.0.6", "7l"), ("1..2.3", "")]
)
def test_the_refusal_of_a_mistyped_ipv4_address_names_the_wrong_part(host: str, wrong: str) -> None:
    with pytest.raises(ConfigError, match=f"no IPv4 address: '{wrong}' is not a number from 0 to 255"):
        check_new_address(f"{host}:7004")


@pytest.mark.parametrize("host", ["10.77.0.6", "n4", "n4.example.org", "a.b.c.4", "10.b.c.d", "[::1]"])
def test_valid_new_addresses_are_accepted(host: str) -> None:
    check_new_address(f"{host}:7004")


@pytest.mark.parametrize(
    "shown",
    [
        "Server error '500' for url 'https://host/v1?key=***&alt=***'",
        "Max retries exceeded with url: /v1/generate?key=*** (Caused by ...)",
        '{"url":"https://host?sig=***","code":7}',
        "redis://:***@host:6379 and postgresql+psycopg://ann:***@host/app?schema=jobs",
        "fatal: https://***@host/repository.git",
        "host=db password=*** user=ann",
        "Server=db;Pwd=***;User Id=ann",
        "Login(password=***, name='ann') {'api_key': ***, 'n': 1}",
        "Authorization: ***\nAccept: text/plain",
        "{'Authorization': ***} [(b'x-api-key', ***)]",
        "{'Cookie': ***} [(b'cookie', ***)] password\t=*** http://ann:***@host:8000/users",
        "Illegal header value b'Bearer ***'",
        "Command '['mysql', '--password', ***]' failed, and so did mysql --password ***",
    ],
)
def test_secrets_are_hidden(shown: str) -> None:
    text = shown.replace("Authorization: ***", "Authorization: Basic c2VzYW1l")
    text = re.sub(r"(?<=', |': )\*\*\*|\*\*\*(?=, name)", "'open sesame'", text).replace("***", "ses-a.me_12")
    assert (hide_secrets(text), hide_secrets(shown)) == (shown, shown)


@pytest.mark.parametrize(
    "text",
    [
        "WrongPassword: it is too short. Why? a=1",
        "use render_as_string(hide_password=False), or max_tokens=5",
        "postgresql://ann@host:5432/app?schema=jobs&sslmode=require",
        "if password == given:",
        "Not Found for url 'http://localhost:8000/users/ann@example.com'",
    ],
)
def test_other_texts_stay(text: str) -> None:
    assert hide_secrets(text) == text


@pytest.mark.gate
def test_long_texts_take_linear_time() -> None:
    """With a pattern that takes quadratic time, this runs into the timeout of the tests."""
    for part in ("://a:", "/", "/?", "&", "&a", "pwd={", "pwd ", "\\", "http://a"):
        assert "@" not in hide_secrets(part * (200_000 // len(part)))
