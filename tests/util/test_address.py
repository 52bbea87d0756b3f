from __future__ import annotations

import pytest

from raftstate._util.address import ADDRESS_FORM, check_new_address, is_loopback, split_address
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
