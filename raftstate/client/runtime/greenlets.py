"""Detects gevent and eventlet, whose monkey patching replaces threads by greenlets."""

from __future__ import annotations

import sys

from raftstate.errors import FailedPreconditionError


def require_threads() -> None:
    """Raise `FailedPreconditionError` if `threading` does not start real threads.

    The client's event loop and gRPC's would then block all other greenlets for ever.
    """
    gevent = sys.modules.get("gevent.monkey")
    if gevent is not None and (gevent.is_module_patched("threading") or gevent.is_module_patched("queue")):
        raise _refused("gevent", "gevent.monkey.patch_all(thread=False, queue=False)")
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet is not None and eventlet.is_monkey_patched("thread"):
        raise _refused("eventlet", "eventlet.monkey_patch(thread=False)")


def _refused(library: str, patch: str) -> FailedPreconditionError:
    return FailedPreconditionError(
        f"{library} has replaced Python's threads in this process, and raftstate needs real ones. Run it with"
        " threads (gunicorn --worker-class gthread, celery --pool threads), or leave threads as they are:"
        f" {patch}; a call then holds up all greenlets until it is answered"
    )
