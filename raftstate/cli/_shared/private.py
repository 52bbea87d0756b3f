"""Keeps a command's secrets from the other accounts of the machine."""

from __future__ import annotations

import os
import secrets
import stat
import sys
from pathlib import Path
from typing import NamedTuple

import click

from raftstate._util.permissions import make_folder, opener
from raftstate.errors import FailedPreconditionError

_TOKEN_BYTES = 32
_OTHERS = stat.S_IRWXG | stat.S_IRWXO


def make_stdout_private() -> None:
    """If stdout is a file, leave it to its owner alone. Call this before making the secret to be printed.

    Raises `FailedPreconditionError` if everybody can read the file, and this user can't change that.
    """
    if sys.platform == "win32":  # there, a file has the rights of its folder
        return
    descriptor = sys.stdout.fileno()
    mode = os.fstat(descriptor).st_mode
    if not (stat.S_ISREG(mode) and mode & _OTHERS):
        return
    try:
        os.fchmod(descriptor, stat.S_IMODE(mode) & ~_OTHERS)
    except OSError as error:  # after `sudo -u`, the file belongs to the shell's user
        if mode & stat.S_IROTH:
            raise FailedPreconditionError(
                "everybody on this machine can read the file that the output goes to, and this user can't"
                f" change that ({error.strerror}). Run `chmod 600` on the file, and repeat the command"
            ) from error


class AccessToken(NamedTuple):
    """The secret that lets a caller use a local server with the rights of its process."""

    text: str
    file: Path


def access_token(server: str) -> AccessToken:
    """Return this account's access token for a kind of server, such as "ui". The first call makes it.

    Raises `FailedPreconditionError` if its file can't be made, is damaged, or is open to others.
    """
    file = Path(click.get_app_dir("raftstate")) / f"{server}-token"
    try:
        if not (file.exists() and file.stat().st_size):
            make_folder(file.parent)
            # If two servers start at once, each appends a line, and both take the first.
            with open(file, "a", encoding="ascii", opener=opener) as new:
                new.write(secrets.token_urlsafe(_TOKEN_BYTES) + "\n")
        text = file.read_text("ascii", "replace").partition("\n")[0].strip()
        is_shared = sys.platform != "win32" and file.stat().st_mode & _OTHERS
    except OSError as error:
        raise FailedPreconditionError(
            f"can't keep the access token in {file}: {error.strerror}. On Linux, XDG_CONFIG_HOME names"
            " another place"
        ) from error
    if is_shared or len(text) < _TOKEN_BYTES or not text.isascii():
        fault = "is open to other accounts" if is_shared else "holds no token"
        raise FailedPreconditionError(f"{file} {fault}; delete it, and the next start makes a new token")
    return AccessToken(text, file)
