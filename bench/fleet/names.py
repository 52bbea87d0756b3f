"""The keys and sizes that the measuring process and the programs agree on."""

from __future__ import annotations

SERVICES, SETTINGS, EXPIRING = b"services/", b"settings/", b"expiring/"
SETTING = SETTINGS + b"limit"
LOCK, QUEUE = b"one", "mail"
RARE_CHECK_MS = 5_000
WATCHES_EACH = 100


def watched_keys(program: int) -> list[bytes]:
    """Return the keys that only this program watches. None is a prefix of another."""
    return [b"w/%d/%d/" % (program, number) for number in range(WATCHES_EACH)]
