"""Repairs the models' lists after rows were lost, and says in the user's terms what is gone.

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
    """What a damaged folder has lost. `is_complete`: no other keys than `keys` are missing."""

    sentences: list[str]
    keys: list[bytes]
    is_complete: bool

    def note(self, aside: Path) -> None:
        """Keep it for `finish`."""
        durable_write(aside / _UNREPAIRED, msgspec.msgpack.encode(self))

    def preview(self, data: Path) -> Iterator[str]:
        """Yield the losses, as far as keys name their things."""
        yield from self.sentences
        things = Things(connect_async(f"embedded:{data}", keys=False))  # it is never opened
        named = {key: things.thing_of(key) for key in self.keys}
        yield from sorted({f"{thing} is damaged" for thing in named.values() if thing is not None})
        yield from _other_keys(things, [key for key, thing in named.items() if thing is None])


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
    hit = {*holders.values(), *(() if losses.is_complete else await things.broken())}
    await things.repair_lists()  # this also rebuilds some rows of the things themselves
    flaws = {thing: await things.flaw(thing) for thing in sorted(hit, key=str)}  # forks share their losses
    sentences = [await _settle(things, thing, flaw) for thing, flaw in flaws.items()]
    await things.repair_lists()
    others = [key for key in losses.keys if key not in holders and things.thing_of(key) is None]
    return [*sentences, *_other_keys(things, others)]


async def _settle(things: Things, thing: Thing, flaw: str | None) -> str:
    """Delete the rest of a thing if it is of no use. Return what has become of the thing."""
    model = things.models[thing.kind]
    if flaw is None:
        return f"{thing} has lost a part, and may show an earlier state"
    if thing.kind not in _USELESS_IN_PART and await model.exists(thing.path):
        await model.accept_loss(thing.path)
        return f"{thing} has lost a part: {flaw}"
    await things.delete(thing)
    return f"{thing} is lost"


def _other_keys(things: Things, keys: list[bytes]) -> Iterator[str]:
    own = list(filter(things.stands_alone, keys))
    for key in own:
        if key.startswith(PREFIX):
            yield (
                f"the row of encryption keys {key.removeprefix(PREFIX)!r} is lost, and with it all that it"
                " opens. Only a backup has it"
            )
        else:
            yield f"key {_shown(key)} is lost"
    if len(own) < len(keys):
        yield f"{len(keys) - len(own):,} rows are lost that name no thing: of lists, messages or files"


def _shown(key: bytes) -> str:
    try:
        return repr(unpack(key))
    except InvalidArgumentError:
        return repr(key.decode(errors="backslashreplace"))
