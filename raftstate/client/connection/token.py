"""The token that proves who a client is."""

from __future__ import annotations

import os
from pathlib import Path

from raftstate._util.logs import hiding_logger
from raftstate._util.textfile import Reloaded, read_text
from raftstate.errors import ConfigError, InvalidArgumentError

TOKEN_VARIABLE = "RAFTSTATE_TOKEN"
FILE_VARIABLE = "RAFTSTATE_TOKEN_FILE"

log = hiding_logger("raftstate.client")


class Token:
    """A token, or the file that holds it.

    The file is read whenever a call or stream begins, so a program takes a new token without a restart.
    While the file is being replaced, it may be missing or empty. The last token serves meanwhile.
    """

    def __init__(self, token: str = "", file: str = "") -> None:
        self._token = token
        self._file = file
        self._reloaded = Reloaded(self._read_file, _warn_of_file)

    def __repr__(self) -> str:
        return f"Token(file={self._file!r})" if self._file else "Token(...)"

    def read(self) -> str:
        """Return the token; empty: there is none. Raises if the file has never given a token."""
        return self._reloaded.read() if self._file else self._token

    def _read_file(self) -> str:
        try:
            text = read_text(Path(self._file))
        except (OSError, ValueError) as error:
            raise ConfigError(f"can't read the token in {self._file}: {error}", field="token") from error
        return _check_token(text.strip(), f"the file {self._file}")


def _warn_of_file(reason: str) -> None:
    log.warning("%s; going on with the token that the file had before", reason)


NO_TOKEN = Token()


def token_from(given: str | None) -> Token:
    """Return the token that a client uses.

    Args:
        given: the program's own token; None: use RAFTSTATE_TOKEN, or else the file that RAFTSTATE_TOKEN_FILE
            names.

    Raises:
        InvalidArgumentError: a token is malformed. The message does not repeat it.
        ConfigError: the file can't be read.
    """
    if given is not None:
        if not isinstance(given, str) or not given:
            raise InvalidArgumentError(
                "token must be a str, as `raftstate user add` prints it", field="token"
            )
        return Token(_check_token(given, "token="))
    from_environment = os.environ.get(TOKEN_VARIABLE, "").strip()
    if from_environment:
        return Token(_check_token(from_environment, TOKEN_VARIABLE))
    file = os.environ.get(FILE_VARIABLE, "")
    # The program may change its directory.
    token = Token(file=str(Path(os.path.expanduser(file)).absolute()) if file else "")
    token.read()  # so that a missing file fails now
    return token


def _check_token(token: str, source: str) -> str:
    """Return a token, after checking that it fits into a header. `source`: where it came from."""
    if token and token.isascii() and token.isprintable() and " " not in token:
        return token
    raise InvalidArgumentError(
        f"{source} has no valid token: a token is one word, as `raftstate user add` prints it", field="token"
    )
