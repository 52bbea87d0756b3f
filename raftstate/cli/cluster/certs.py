"""certs: makes a certificate authority, and certificates for nodes and clients."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Annotated

import click

from raftstate._util.address import NAME_FORM, NAME_PATTERN
from raftstate._util.tls import CA_FILE, CA_KEY_FILE
from raftstate.cli._shared.group import Group
from raftstate.cli._shared.parameters import Option
from raftstate.errors import ConfigError, FailedPreconditionError

CA_DAYS = 3_650
DAYS = 365

app = Group("certs", "Make certificates for TLS.")

FolderOption = Annotated[
    Path, Option("--dir", help="The directory of the CA, with a folder for each certificate.")
]


@app.add()
def init(
    folder: FolderOption = Path("certs"),
    days: Annotated[int, Option(min=1)] = CA_DAYS,
) -> None:
    """Make a certificate authority (CA): DIR/ca.crt, and DIR/ca.key, which stays here.

    Anybody who has ca.key can make certificates for your cluster. Nodes and clients don't need it.

    Args:
        days: How long the CA is valid.
    """
    if os.path.exists(folder / CA_KEY_FILE):
        raise FailedPreconditionError(
            f"{folder} already has a CA; make its certificates with `raftstate certs issue`, or give another"
            " --dir for another CA"
        )
    # Imported here, because `cryptography` takes long to load, and `raftstate --help` loads this module.
    from raftstate.cli.cluster.make_certificates import make_authority

    end = make_authority(folder, days)
    click.echo(
        f"a new CA, valid until {end:%Y-%m-%d}: {folder / CA_FILE}; keep {folder / CA_KEY_FILE} to yourself"
    )


@app.add()
def issue(
    name: str,
    host: list[str] | None = None,
    folder: FolderOption = Path("certs"),
    days: Annotated[int, Option(min=1)] = DAYS,
    web: bool = False,
) -> None:
    """Make a certificate: the folder DIR/NAME with ca.crt, tls.crt and tls.key. Copy it as a whole.

    Run this again before the certificate expires. Nodes load the new files without a restart.

    Args:
        name: The name of the node, or of the user or program that connects.
        host: For a node: an address or host name where others reach it. Can be repeated. Without hosts, the
            certificate is for a client.
        web: With --host: it is for the web UI, and no node accepts it from a caller.
        days: How long it is valid. It expires with its CA at the latest.
    """
    if not re.fullmatch(NAME_PATTERN, name):
        raise ConfigError(f"{name!r} is not a valid name; a name has {NAME_FORM}", field="name")
    if web and not host:
        raise ConfigError(
            "--web needs --host, with the name by which browsers reach the web UI", field="host"
        )
    from raftstate.cli.cluster.make_certificates import make_certificate

    end = make_certificate(folder, name, host or (), days, is_for_web=web)
    what = f"for {', '.join(host)}" if host else "of a client"
    click.echo(f"a certificate {what}, valid until {end:%Y-%m-%d}: {folder / name}")
