"""The name and password of an etcd's user."""

from __future__ import annotations

import os
from pathlib import Path

from raftstate._util.logs import get_logger
from raftstate._util.textfile import EncodingError, Reloaded, read_text
from raftstate.errors import ConfigError

USER_VARIABLE = "RAFTSTATE_ETCD_USER"
PASSWORD_VARIABLE = "RAFTSTATE_ETCD_PASSWORD"
FILE_VARIABLE = "RAFTSTATE_ETCD_PASSWORD_FILE"
HOW_TO_GIVE = f"set {USER_VARIABLE}, and {PASSWORD_VARIABLE} or {FILE_VARIABLE}"

log = get_logger("raftstate.client")


class Credentials:
    """A user, with a password or the file that holds it.

    The file is read for each login, so a program takes a new password without a restart.
    """

    def __init__(self, user: str, password: str = "", file: str = "") -> None:
        self.user = user
        self._password = password
        self._file = file
        self._reloaded = Reloaded(self._read, _warn_of_file)

    def __repr__(self) -> str:
        return f"Credentials(user={self.user!r})"

    @property
    def source(self) -> str:
        """Where the password comes from, for messages."""
        return self._file or PASSWORD_VARIABLE

    def password(self) -> str:
        """Return the password. Raises `ConfigError` if its file has never been usable."""
        return self._reloaded.read() if self._file else self._password

    def _read(self) -> str:
        try:
            # Only the line end is dropped: a password may begin or end with a space.
            password = read_text(Path(self._file)).rstrip("\n")
        except OSError as error:
            raise ConfigError(f"can't read the file in {FILE_VARIABLE}: {error.strerror}") from None
        except EncodingError as error:
            raise ConfigError(f"can't read the password in {self._file}: {error}") from None
        if not password or "\n" in password:
            raise ConfigError(f"{self._file} must have one line, with the password")
        return password


def _warn_of_file(reason: str) -> None:
    log.warning("the login to etcd uses the last password", reason=reason)


def credentials_from_environment() -> Credentials | None:
    """Return the credentials that the environment names; None: none. Raises `ConfigError`."""
    user, password, file = map(_variable, (USER_VARIABLE, PASSWORD_VARIABLE, FILE_VARIABLE))
    if not (user or password or file):
        return None
    if ":" in user and not (password or file):  # etcdctl's form, so the value must not be shown
        raise ConfigError(f"{USER_VARIABLE} takes only the user's name; {HOW_TO_GIVE}")
    if not user or not (password or file):
        raise ConfigError(f"an etcd's login needs both a user and a password; {HOW_TO_GIVE}")
    if password:
        return Credentials(user, password)
    # The program may change its directory.
    credentials = Credentials(user, file=str(Path(os.path.expanduser(file)).absolute()))
    credentials.password()  # so that a missing file fails now
    return credentials


def _variable(name: str) -> str:
    value = os.environ.get(name, "")
    if any("\ud800" <= character <= "\udfff" for character in value):
        raise ConfigError(f"{name} is not valid UTF-8")
    return value
