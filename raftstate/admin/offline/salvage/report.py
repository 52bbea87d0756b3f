"""Repairs the models' lists after rows were lost, and reports the losses in the user's terms.

That takes a running node, and for an encrypted store its keys. So the lost keys wait in a file beside the
damaged ones, and another `recover` finishes what this one could not.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from raftstate._connect import connect_async
from raftstate._util.tomlfile import dump_toml
from raftstate.config.embedded import without_member_variables
from raftstate.config.settings import MemberConfig
from raftstate.errors import InvalidArgumentError, RaftstateError
from raftstate.models.base.tuples import unpack
from raftstate.models.things.model import Thing
from raftstate.models.things.things import Things
from raftstate.protocol.wrapped_keys import PREFIX
from raftstate.server.storage.files import disk_errors, durable_remove, durable_write

_ASIDE = "aside-damaged-"
"""No erase counts as done while a name begins with "aside"; see `server.node.files.erase`."""
_UNREPAIRED, _REPORT = "unrepaired", "lost.txt"
_USELESS_IN_PART = ("job", "file")
_TIMEOUT_S = 60


class Losses(msgspec.Struct):
    """The losses of a damaged folder. `is_complete`: no other keys than `keys` are missing."""

    sentences: list[str]
    keys: list[bytes]
    is_complete: bool

    def note(self, aside: Path) -> None:
        """Store the losses in the folder of the damaged files, for `finish`."""
        durable_write(aside / _UNREPAIRED, msgspec.msgpack.encode(self))

    def preview(self, data: Path) -> Iterator[str]:
        """Yield the losses, as far as keys name their things."""
        yield from self.sentences
        things = Things(connect_async(f"embedded:{data}", keys=False))  # it is never opened
        named = {key: things.thing_of(key) for key in self.keys}
        yield from sorted({f"{thing} is damaged" for thing in named.values() if thing is not None})
        yield from _describe_keys(things, [key for key, thing in named.items() if thing is None])


def aside_folder(data: Path, cluster_id: int) -> Path:
    """Return where the recovery that makes this cluster keeps the damaged files."""
    return data / f"{_ASIDE}{cluster_id:016x}"


def finish(data: Path, cluster_id: int, member: MemberConfig) -> Iterator[str]:
    """Repair the lists of a recovered folder that was damaged, and yield what it has lost."""
    for file in sorted(data.glob(f"{_ASIDE}*/{_UNREPAIRED}")):
        with disk_errors("reading the list of lost keys", file):
            losses = msgspec.msgpack.decode(file.read_bytes(), type=Losses)
        sentences = losses.sentences
        if losses.keys or not losses.is_complete:
            try:
                sentences = sentences + _repair_folder(data, cluster_id, member, losses)
            except RaftstateError as error:
                raise type(error)(
                    f"all that was whole is saved ({'; '.join(losses.preview(data))}), but the lists are not"
                    f" repaired: {error.message}. Then run `raftstate recover DIR --accept-loss` again"
                ) from error
        sentences = sentences or ["no key and no value: the damage is repaired in full"]
        durable_write(file.with_name(_REPORT), "".join(f"{each}\n" for each in sentences).encode())
        durable_remove(file)
        yield from sentences
        yield (
            f"the damaged files and this list are kept in {file.parent}. Delete that folder when you don't"
            " need it: no erase or forget reaches it"
        )


def _repair_folder(data: Path, cluster_id: int, member: MemberConfig, losses: Losses) -> list[str]:
    async def repair(folder: str) -> list[str]:
        async with connect_async(f"embedded:{folder}", timeout=_TIMEOUT_S) as store:
            return await _repair(Things(store), losses)

    # The node's own settings may be elsewhere, and still name the old cluster.
    cluster = {"cluster_id": cluster_id, "members": [member.model_dump()]}
    settings = {"name": member.name, "data_dir": str(data), "insecure": True, "cluster": cluster}
    with TemporaryDirectory() as folder, without_member_variables():
        Path(folder, "node.toml").write_text(dump_toml(settings), "utf-8")
        return asyncio.run(repair(folder))


async def _repair(things: Things, losses: Losses) -> list[str]:
    holders = await things.holders(losses.keys)
    affected = {*holders.values(), *(() if losses.is_complete else await things.broken())}
    await things.repair_lists()  # this also rebuilds some rows of the things themselves
    # Find all flaws before anything is deleted, because forks share their losses.
    flaws = {thing: await things.flaw(thing) for thing in sorted(affected, key=str)}
    sentences = [await _keep_or_delete(things, thing, flaw) for thing, flaw in flaws.items()]
    await things.repair_lists()
    others = [key for key in losses.keys if key not in holders and things.thing_of(key) is None]
    return [*sentences, *_describe_keys(things, others)]


async def _keep_or_delete(things: Things, thing: Thing, flaw: str | None) -> str:
    """Delete the rest of a damaged thing, such as a job, if it is useless. Return a sentence for the user."""
    model = things.models[thing.kind]
    if flaw is None:
        return f"{thing} has lost a part, and may show an earlier state"
    if thing.kind not in _USELESS_IN_PART and await model.exists(thing.path):
        await model.accept_loss(thing.path)
        return f"{thing} has lost a part: {flaw}"
    await things.delete(thing)
    return f"{thing} is lost"


def _describe_keys(things: Things, keys: list[bytes]) -> Iterator[str]:
    user_keys = list(filter(things.stands_alone, keys))
    for key in user_keys:
        if key.startswith(PREFIX):
            yield (
                f"the row of encryption keys {key.removeprefix(PREFIX)!r} is lost, and with it all that it"
                " opens. Only a backup has it"
            )
        else:
            yield f"key {_format_key(key)} is lost"
    if len(user_keys) < len(keys):
        yield f"{len(keys) - len(user_keys):,} rows are lost that name no thing: of lists, messages or files"


def _format_key(key: bytes) -> str:
    try:
        return repr(unpack(key))
    except InvalidArgumentError:
        return repr(key.decode(errors="backslashreplace"))
