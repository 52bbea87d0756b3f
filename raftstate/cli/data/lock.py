"""lock: holds a lock while a command runs."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Annotated

from click.exceptions import Exit

from raftstate.cli._shared.common import (
    bytes_field,
    handling,
    hide_warnings_of_losses,
    interrupted_once,
    raw_argument,
    tell,
)
from raftstate.cli._shared.parameters import Argument, Option
from raftstate.cli._shared.remote import ClusterOptions
from raftstate.client import Lock
from raftstate.client.coordination.lock_queue import LIMIT_MAX, TTL_S_DEFAULT
from raftstate.errors import FailedPreconditionError, InvalidArgumentError, LockLostError
from raftstate.protocol.limits import TIMEOUT_S_MAX

_POLL_S = 0.05
"""How often to check that the lock is still held and the command still runs."""
_END_S = 5.0
"""How long a command may take to end after the lock was lost."""
_TERMINAL_SIGNALS = [
    each for each in signal.Signals if each.name in ("SIGINT", "SIGHUP", "SIGQUIT", "SIGBREAK")
]
"""Signals that a terminal sends to the whole foreground group, including the command."""
_FORWARDED_SIGNALS = (*_TERMINAL_SIGNALS, signal.SIGTERM)
_NOT_FOUND = 127
_NOT_EXECUTABLE = 126
"""The exit codes that shells use."""


def lock(
    options: ClusterOptions,
    name: str,
    command: Annotated[list[str] | None, Argument(show_default="hold the lock until interrupted")] = None,
    ttl: float = TTL_S_DEFAULT,
    wait: Annotated[float | None, Option(min=0, max=TIMEOUT_S_MAX, show_default="for ever")] = None,
    limit: Annotated[int, Option(min=1, max=LIMIT_MAX)] = 1,
) -> None:
    """Hold the lock NAME while COMMAND runs, and return its exit code: raftstate lock backup -- tar c /srv.

    SIGINT, SIGTERM, SIGHUP and SIGQUIT are passed on to the command, and the lock is held until it has ended.
    If the lock is lost, the command and all that it has started get SIGTERM, then SIGKILL after 5 s, and the
    exit code is 1. On Windows, only the command is killed, at once.

    A program can still run without the lock in these cases: during those 5 s; if it runs as another user; if
    this process is killed; or if it is a daemon that has cleared its environment (outside Linux: any daemon).
    Guard against that with RAFTSTATE_LOCK_TOKEN: the token grows from holder to holder, so the system that
    the command writes to can refuse older tokens.

    When the command ends, the lock is released, even if the command's children still run. So a script should
    `wait` for them.

    A lost lock also ends any server that the command has started, such as tmux, and everything that runs in
    that server. To spare a server that detaches itself, start it with `env -u RAFTSTATE_LOCK_MARKS`.

    Without a command, print the token and hold the lock until SIGINT or SIGTERM.

    Args:
        name: The lock's name.
        command: Command to run while the lock is held. It gets RAFTSTATE_LOCK_TOKEN and RAFTSTATE_LOCK_KEY.
        ttl: Seconds until the lock is free again if this process dies or loses the cluster.
        wait: Seconds to wait for the lock. 0: run the command only if the lock is free.
        limit: Let this many hold NAME at once, as a semaphore. All of them must give the same limit. Older
            tokens may then still be valid.
    """
    if command and options.json:
        raise InvalidArgumentError(
            "with a command, stdout belongs to the command; leave out --json", field="json"
        )
    hide_warnings_of_losses()
    with options.client() as client:
        readable = _readable(raw_argument(name))
        if limit == 1:
            held = client.lock(readable, ttl=ttl, timeout=wait)
        else:
            held = client.semaphore(readable, limit, ttl=ttl, timeout=wait).slot()
        with interrupted_once():
            try:
                held.acquire()
                code = _run(held, command) if command else _hold(held, options)
            finally:
                # Not held: it was never acquired. Lost: that error is already on its way.
                with suppress(FailedPreconditionError, LockLostError):
                    held.release()
    raise Exit(code)


def _readable(name: bytes) -> str | bytes:
    """Return a name as text if it is UTF-8, because messages look better that way."""
    try:
        return name.decode()
    except UnicodeDecodeError:
        return name


def _hold(held: Lock, options: ClusterOptions) -> int:
    """Print the token, and keep the lock until an interrupt. Return the exit code."""
    try:
        options.report({"token": held.token, **bytes_field("key", held.key)}, str(held.token))
        tell("holding the lock; interrupt to release it")
        while True:
            held.check()
            time.sleep(_POLL_S)
    except KeyboardInterrupt:
        return 0


def _run(held: Lock, command: list[str]) -> int:
    """Run a command under the lock. Return its exit code, as a shell would."""
    with _collecting_signals() as signals:
        return _supervise(held, command, signals)


@contextmanager
def _collecting_signals() -> Iterator[list[int]]:
    """Collect signals for the command in the list that this yields."""
    signals: list[int] = []

    def keep(signum: int, frame: FrameType | None) -> None:
        signals.append(signum)

    # If this process was started to ignore a signal, as by nohup, the command ignores it, too.
    kept = [each for each in _FORWARDED_SIGNALS if signal.getsignal(each) is not signal.SIG_IGN]
    with handling(kept, keep):
        yield signals


def _supervise(held: Lock, command: list[str], signals: list[int]) -> int:
    from raftstate.cli.data.descendants import Descendants  # here, because --help needs no psutil

    environment = {
        **os.environ,
        "RAFTSTATE_LOCK_TOKEN": str(held.token),
        "RAFTSTATE_LOCK_KEY": os.fsdecode(held.key),
    }
    at_terminal = _is_in_foreground()
    try:
        # At a terminal, the command must stay in this process group: others can't read from the terminal.
        started = Descendants(command, environment, has_own_group=not at_terminal)
    except OSError as error:
        tell(f"can't run {command[0]}: {error.strerror}")
        return _NOT_FOUND if isinstance(error, FileNotFoundError) else _NOT_EXECUTABLE
    process = started.process
    try:
        while process.poll() is None:
            held.check()
            while signals:
                signum = signals.pop(0)
                if not (at_terminal and signum in _TERMINAL_SIGNALS):
                    started.forward(signum)
            with suppress(subprocess.TimeoutExpired):
                process.wait(_POLL_S)
    except LockLostError as error:
        with suppress(OSError):  # the terminal may be gone, and the command must end all the same
            tell(f"{error.message}; telling the command to end")
        survivors = started.end(_END_S)
        if survivors:
            pids = ", ".join(map(str, survivors))
            tell(f"these processes still run without the lock; end them: {pids}")
        raise Exit(1) from error
    except BaseException:
        process.wait()  # the caller releases the lock
        raise
    started.forward_to_orphans()
    return process.returncode if process.returncode >= 0 else 128 - process.returncode


def _is_in_foreground() -> bool:
    """Return whether the terminal sends its signals to this process and its children."""
    if sys.platform == "win32":
        return True
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY | os.O_CLOEXEC | os.O_NOCTTY)
    except OSError:
        return False
    try:
        return os.tcgetpgrp(terminal) == os.getpgrp()
    except OSError:
        return False
    finally:
        os.close(terminal)
