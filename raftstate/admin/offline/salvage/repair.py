"""Repairs the models of a store that has lost rows, and names the losses in the user's terms.

It works through a client, so it is the same for a folder and for a SQLite file.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

import msgspec

from raftstate._connect import connect_async
from raftstate.admin.backup.layout import BackupRecord
from raftstate.encryption.keyring import Keyring
from raftstate.models.base.names import as_async, map_in_batches
from raftstate.models.base.store import Store
from raftstate.models.base.tuples import format_key
from raftstate.models.objects import held_jobs
from raftstate.models.objects.jobs import Jobs
from raftstate.models.objects.model import ObjectId
from raftstate.models.objects.registry import Objects
from raftstate.models.queue.stored.wait_record import JobLink
from raftstate.protocol.wrapped_keys import PREFIX

NO_LOSS = "no key and no value, as far as the files show"
UNNAMED = "both the index and the values are damaged, so keys may be lost that can't be named"
_USELESS_IN_PART = ("job", "file")
_TIMEOUT_S = 60
_RETRY = "Check them, and then run `raftstate queue retry QUEUE --dead`"


class Losses(msgspec.Struct):
    """The losses of a damaged store.

    `is_complete`: no other keys than `keys` are missing. `lacks_writes`: the last writes may be undone.
    """

    sentences: list[str]
    keys: list[bytes]
    is_complete: bool
    lacks_writes: bool = False

    def add_unreadable(self, pairs: dict[bytes, BackupRecord]) -> None:
        """Move the pairs whose encryption key is lost to the losses. They would stop every read of a list."""
        lost = {key for key in self.keys if key.startswith(PREFIX)}
        if not lost:
            return
        from raftstate.encryption.key_rows import KEYS  # these need an extra
        from raftstate.encryption.sealing import ID, is_sealed

        for key, pair in list(pairs.items()):
            if is_sealed(pair.value) and KEYS + pair.value[ID] in lost:
                del pairs[key]
                self.keys.append(key)

    def preview(self, url: str) -> Iterator[str]:
        """Describe the losses without opening the store. This names only the objects that a key shows."""
        yield from self.sentences
        if self.lacks_writes:
            yield f"all jobs that wait or run will be dead, because they may have done more then. {_RETRY}"
        elif not self.is_complete:
            yield f"all unfinished jobs that have begun will be dead, because they may lack a part. {_RETRY}"
        objects = Objects(connect_async(url, keys=False))  # it is never opened
        named = {key: objects.object_of(key) for key in self.keys}
        yield from sorted({f"{obj} is damaged" for obj in named.values() if obj is not None})
        yield from _describe_keys(objects, [key for key, obj in named.items() if obj is None])

    async def repair(self, url: str, keys: Keyring | None = None) -> list[str]:
        """Repair the store that has the saved rows, and return the report. Nobody else may use the store."""
        if not self.keys and self.is_complete and not self.lacks_writes:
            return self.sentences or [NO_LOSS]
        async with connect_async(url, timeout=_TIMEOUT_S, keys=keys) as store:
            return [*self.sentences, *await _repair(store, self)]


async def _repair(store: Store, losses: Losses) -> list[str]:
    objects = Objects(store)
    holders = await objects.holders(losses.keys)
    lost = defaultdict[ObjectId, list[bytes]](list)
    for key, obj in holders.items():
        lost[obj].append(key)
    affected = set(lost)
    if not losses.is_complete:
        affected.update(await objects.broken())
    await objects.repair_lists()  # this also rebuilds some rows of the objects themselves
    # Find all flaws before anything is deleted, because a fork shares rows with its origin.
    flaws = {obj: await objects.flaw(obj) for obj in affected}
    sentences = {obj: await _keep_or_delete(objects, obj, flaw) for obj, flaw in flaws.items()}
    jobs = Jobs(store)
    if losses.lacks_writes:
        for obj in await objects.all([jobs.KIND]):
            await held_jobs.fire_if_due(jobs.records(obj.path), await jobs.record(obj.path))
    sentences |= await _hold_jobs(jobs, [*await objects.all([jobs.KIND])], lost, losses)
    await objects.repair_lists()
    others = [key for key in losses.keys if key not in holders and objects.object_of(key) is None]
    return [*sorted(sentences.values()), *_describe_keys(objects, others)]


async def _keep_or_delete(objects: Objects, obj: ObjectId, flaw: str | None) -> str:
    """Delete the rest of a damaged object, such as a job, if it is useless. Return a line for the user."""
    model = objects.models[obj.kind]
    if flaw is None:
        return f"{obj} has lost a part, and may show an earlier state"
    if obj.kind not in _USELESS_IN_PART and await model.exists(obj.path):
        await model.accept_loss(obj.path)
        return f"{obj} has lost a part: {flaw}"
    await objects.delete(obj)
    return f"{obj} is lost"


async def _hold_jobs(
    model: Jobs, all_jobs: list[ObjectId], lost: dict[ObjectId, list[bytes]], losses: Losses
) -> dict[ObjectId, str]:
    """Stop the jobs that could repeat a step. Return a sentence for each."""
    records = map_in_batches(as_async(all_jobs), lambda obj: model.record(obj.path))
    jobs = {obj: job async for obj, job in records if job is not None}
    children = defaultdict[tuple[object, ...], list[JobLink]](list)
    for obj, job in sorted(jobs.items(), key=lambda pair: pair[1].added_ms):
        parent = job.parent
        if parent is not None:
            link = JobLink(str(obj.path[0]), job.id, parent.name)
            children[parent.queue, parent.id, parent.generation].append(link)
    sentences = {}
    for obj, job in jobs.items():
        if obj in lost:
            why = f"it has lost {held_jobs.describe_parts(lost[obj])}"
        elif job.is_under_way and losses.lacks_writes:
            why = "it may have done more in the writes that are lost"
        elif job.is_under_way and not losses.is_complete and (job.started_ms or job.attempts):
            why = "it may have lost a part that can't be named"
        else:
            continue
        rows = model.records(obj.path)
        await held_jobs.rebuild_identity(
            rows, job, lost.get(obj, ()), children[rows.name, job.id, job.generation]
        )
        if job.is_under_way:
            # Read it again, because the end of another job may have moved it.
            await held_jobs.hold(rows, await model.record(obj.path), why, by="recover")
            sentences[obj] = f"{obj} is dead until you retry it: {why}"
        else:
            sentences[obj] = f"{obj} stays {job.status}, but {why}"
    return sentences


def _describe_keys(objects: Objects, keys: list[bytes]) -> Iterator[str]:
    user_keys = list(filter(objects.stands_alone, keys))
    for key in user_keys:
        if key.startswith(PREFIX):
            yield (
                f"the row of encryption keys {key.removeprefix(PREFIX)!r} is lost, and with it all that it"
                " opens. Only a backup has it"
            )
        else:
            yield f"key {format_key(key)} is lost"
    if len(user_keys) < len(keys):
        yield f"{len(keys) - len(user_keys):,} rows are lost that name no object: of lists, messages or files"
