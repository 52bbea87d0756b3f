"""Finishes the recovery of a damaged folder: runs the `repair` of its models, and keeps the report.

That takes a running node, and for an encrypted store its keys. So the lost keys wait in a file beside the
damaged ones. Another `recover`, or the next start, finishes what this one could not.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from raftstate._util.permissions import leave_to_owner
from raftstate._util.text import as_line
from raftstate.admin.offline.salvage.repair import Losses
from raftstate.config.embedded import without_member_variables
from raftstate.config.settings import MemberConfig
from raftstate.config.tomlfile import dump_toml
from raftstate.encryption.keyring import Keyring
from raftstate.errors import RaftstateError
from raftstate.server.app.auto_recover import ASIDE, UNREPAIRED
from raftstate.server.storage.files import disk_errors, durable_remove, durable_write


def aside_folder(data: Path, cluster_id: int) -> Path:
    """Return where the recovery that makes this cluster keeps the damaged files."""
    return data / f"{ASIDE}{cluster_id:016x}"


def note(aside: Path, losses: Losses) -> None:
    """Store the losses in the folder of the damaged files, for `finish`."""
    durable_write(aside / UNREPAIRED, msgspec.msgpack.encode(losses))


def keep(aside: Path, sentences: list[str]) -> list[str]:
    """Store the report in the folder of the damaged files. Return it, with a sentence about that folder."""
    durable_write(aside / "lost.txt", "".join(f"{as_line(each)}\n" for each in sentences).encode())
    return [
        *sentences,
        f"the damaged files and this list are kept in {aside}. Delete that folder when you don't need it: no"
        " erase or forget reaches it",
    ]


def finish(data: Path, cluster_id: int, member: MemberConfig, keys: Keyring | None) -> Iterator[str]:
    """Repair the models of a recovered folder that was damaged, and yield what it has lost."""
    # The node's own settings may be elsewhere, and still name the old cluster.
    cluster = {"cluster_id": cluster_id, "members": [member.model_dump()]}
    settings = {"name": member.name, "data_dir": str(data), "insecure": True, "cluster": cluster}
    try:
        for file in sorted(data.glob(f"{ASIDE}*/{UNREPAIRED}")):
            with disk_errors("reading the list of lost keys", file):
                losses = msgspec.msgpack.decode(file.read_bytes(), type=Losses)
            try:
                with TemporaryDirectory(prefix=ASIDE) as folder, without_member_variables():
                    Path(folder, "node.toml").write_text(dump_toml(settings), "utf-8")
                    sentences = asyncio.run(losses.repair(f"embedded:{folder}", keys))
            except RaftstateError as error:
                raise type(error)(
                    f"all that was whole is saved ({'; '.join(losses.preview(f'embedded:{data}'))}), but the"
                    f" lists are not repaired: {error.message}. Then run `raftstate recover DIR"
                    " --accept-loss` again, or start a program that has the keys"
                ) from error
            yield from keep(file.parent, sentences)
            durable_remove(file)
    finally:
        with disk_errors("giving the files to their owner", data):
            leave_to_owner(data)
