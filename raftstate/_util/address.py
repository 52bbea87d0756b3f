"""Parses and formats host:port and node names, as in settings, URLs and links, and hides secrets in texts.
Pure functions without name lookups.
"""

from __future__ import annotations

import ipaddress
import re
from typing import Any

from raftstate.errors import ConfigError

ADDRESS_FORM = "host:port with a port from 1 to 65535 (IPv6 as [address]:port)"
NAME_PATTERN = r"^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$"
NAME_FORM = "1 to 63 letters, digits, dots, dashes and underscores, beginning with a letter or digit"
_NOT_IN_A_HOST = frozenset("/@?#, ")
_SECRET_NAMES = r"(?:token|pass(?:word|wd)?|pwd|secret)"
NAMED_SECRET = re.compile(rf"{_SECRET_NAMES}(?:\s*=|%3D|['\"]\s*:)", re.IGNORECASE)
"""The start of a password in a query, in libpq's or ODBC's keywords, or in JSON."""
_NAME = "(?:passwo?r?d|pwd|cookie|secret|(?:secret|access|refresh|auth|api)[-_]?(?:key|token)|authorization)"
"""The names under which texts have secrets."""
_QUOTED = r"""b?'(?:\\.|[^'\\\n])*'?|b?"(?:\\.|[^"\\\n])*"?|\{[^}\n]*\}?|\*\*\*(?!\w)"""
"""A value in quotes or braces, whose end may be cut off, or one that is hidden already."""
_BARE = r"(?!(?:False|None)\b)(?:basic |bearer |token )?(?:[^\s&;]|[&;](?![\w ]+=))+"
"""A value without quotes. It ends at a space or at the next option. False and None are no secrets."""
_SECRETS = (
    # postgresql://ann:PASSWORD@host, but not http://host:8000/users/ann@example.com
    r"(?<!\S)((?>\S*?(?!https?://[^\s:/@]*+:\d+/)(?<![a-z])[a-z]*+://?[^\s:/@]*+:))\S+(?=@)",
    r"(https?://)[^\s:/@]++(?=@)",  # https://TOKEN@host
    # password=VALUE, "password": VALUE, ("password", VALUE), password: VALUE and --password VALUE
    rf"""((?:{_NAME}(?:\\*+['"] *+[:,]|\s*=(?!= ))|(?<![a-z]){_NAME}:|--password ) *)(?:{_QUOTED}|{_BARE})""",
    # /path?name=VALUE&name=VALUE, except for the options that name the store in our own URLs
    r"""((?:/[^\s/?]*+\?|&)(?!(?:cluster|listen|schema|sslmode|tls)=)[^\s=&?]*+=)[^\s&"<>]*[^\s&"<>'),.:\]]""",
    r"(\b(?:authorization|cookie): *+)[^\r\n']+",  # an HTTP header
    r"(\bbearer )[\w.~+/=-]{8,}",  # Bearer TOKEN
)
"""In each pattern, group 1 is the text before the secret. The possessive quantifiers (`*+`, `++`) keep the
search linear, because a service may send any text.
"""


def hide_secrets(text: str) -> str:
    """Return a text with *** for the values of URLs' queries, for passwords and for authorization headers."""
    for pattern in _SECRETS:
        text = re.sub(pattern, r"\1***", text, flags=re.IGNORECASE)
    return text


def split_address(address: str) -> tuple[str, int]:
    """Return (host, port) of "host:port" or "[ipv6]:port". The host has no brackets.

    Raises `ConfigError` if it has neither form.
    """
    host, colon, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        colon = ""
    port_is_possible = port.isascii() and _is_within(port, 1, 65_535)
    if not colon or not host or not port_is_possible or not _NOT_IN_A_HOST.isdisjoint(host):
        raise ConfigError(f"{address!r} is not {ADDRESS_FORM}")
    return host, int(port)


def _is_within(digits: str, low: int, high: int) -> bool:
    return digits.isdecimal() and len(digits) <= 100 and low <= int(digits) <= high  # `int` has a limit


def check_new_address(address: str) -> None:
    """Check the address of a new node, or a node's new address.

    Besides the form, this refuses mistyped IPv4 addresses: with a letter O instead of a zero, or with a
    number above 255. Don't use it for addresses that are already in use.

    Raises `ConfigError`.
    """
    host, _ = split_address(address)
    parts = host.split(".")
    looks_like_ipv4 = len(parts) == 4 and parts[0].isdecimal() and parts[3].isdecimal()
    if looks_like_ipv4 and not all(_is_within(part, 0, 255) for part in parts):
        wrong = next(part for part in parts if not _is_within(part, 0, 255))
        raise ConfigError(f"{address!r} is no IPv4 address: {wrong!r} is not a number from 0 to 255")


def join_address(host: str, port: int) -> str:
    """Return host:port, with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def join_socket_address(address: tuple[Any, ...] | None) -> str:
    """Return host:port of a socket's address; "" if it is None, because the connection is gone."""
    return join_address(*address[:2]) if address else ""


def is_wildcard(host: str) -> bool:
    """Return whether a host means all addresses of a machine. One can listen there, but not connect to it."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def is_loopback(host: str) -> bool:
    """Return whether a host can only be reached from its own machine.

    Of names, only localhost counts, because other names may resolve differently later.
    """
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
