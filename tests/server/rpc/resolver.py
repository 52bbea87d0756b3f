"""Makes host names resolve to the addresses that a test chooses."""

from __future__ import annotations

import socket
from typing import Any

import pytest


def resolve_to(monkeypatch: pytest.MonkeyPatch, *addresses: str) -> None:
    families = [socket.AF_INET6 if ":" in address else socket.AF_INET for address in addresses]
    found = [(family, 1, 6, "", (to, 0)) for family, to in zip(families, addresses, strict=True)]
    resolve = socket.getaddrinfo

    def answer(host: str, *args: Any, **options: Any) -> list[Any]:
        return found if host in ("localhost", "h1") else resolve(host, *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", answer)
