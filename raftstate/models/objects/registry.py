"""The list of all models. `Objects` maps keys to their objects, and checks or deletes those.

`model` has the interface by which each model describes its rows.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from raftstate._util.logs import hiding_logger
from raftstate.errors import DataLossError, InvalidArgumentError
from raftstate.models.base.names import as_async, gather_in_batches, map_in_batches
from raftstate.models.base.scan import delete_in_batches, scan
from raftstate.models.base.store import Store, load_keys
from raftstate.models.base.tuples import prefix_range, unpack
from raftstate.models.maintenance.langgraph_expiry import INDEX as THREAD_INDEX
from raftstate.models.maintenance.langgraph_lists import KIND as ITEM_LISTS
from raftstate.models.objects import kinds
from raftstate.models.objects.jobs import Jobs
from raftstate.models.objects.model import Model, Names, ObjectId
from raftstate.models.queue.all_queues import queues
from raftstate.models.workflow.expiry import INDEX as WORKFLOW_INDEX

log = hiding_logger("raftstate.models")

MODELS: tuple[type[Model], ...] = (
    kinds.WebSessions,  # first, so that an owner makes nothing new during a `forget`
    Jobs,
    kinds.Workflows,
    kinds.Agents,
    kinds.Conversations,
    kinds.Files,
    kinds.Memories,
    kinds.CacheEntries,
    kinds.Threads,
    kinds.OpenAISessions,
    kinds.ClaudeSessions,
)
"""Restore, salvage, the move to encryption, `forget(plain=True)` and `upkeep` know only these models."""
_SHARED = ("log", WORKFLOW_INDEX, THREAD_INDEX, "pydantic-ai left", "pydantic-ai unsaved")
"""The first key elements of rows that several objects share, or that don't name their object."""
NAMED_KINDS = ("agent", "conversation", "file", "job", "memory", "thread", "workflow")
PREFIXES = (*(prefix for model in MODELS for prefix in model.PREFIXES), *_SHARED)


class Objects:
    """The objects in a store. For an encrypted one, it takes a client with keys."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.models = {model.KIND: model(store) for model in MODELS}
        self._by_prefix = {prefix: model for model in self.models.values() for prefix in model.PREFIXES}

    def object_of(self, key: bytes) -> ObjectId | None:
        """Return the object that a key names. This reads nothing; see `holders` for the other keys."""
        kind, path = self._locate(key)
        return ObjectId(kind, path) if path else None

    def named(self, text: str) -> ObjectId:
        """Return the object that a user names as KIND:NAME. Raises InvalidArgumentError."""
        kind, _, name = text.partition(":")
        if kind not in NAMED_KINDS or not name:
            raise InvalidArgumentError(
                f"{text!r:.80} is not KIND:NAME, such as conversation:trip or job:mail:7; the kinds are"
                f" {', '.join(NAMED_KINDS)}"
            )
        return ObjectId(kind, self.models[kind].path_named(name))

    def stands_alone(self, key: bytes) -> bool:
        """Return whether a row is no part of any object, like a program's own key."""
        return self._locate(key)[1] is None

    def _locate(self, key: bytes) -> tuple[str, Names | None]:
        names = _names_of(key)
        match names:
            case (str(prefix), _, *_) if prefix in self._by_prefix:
                model = self._by_prefix[prefix]
                return model.KIND, model.path_of(names)
            case (prefix, _, *_) if prefix in _SHARED:
                return "", ()
        return "", None

    async def all(self, only: Collection[str] = ()) -> dict[ObjectId, set[bytes]]:
        """Return each object of which there is a row, with the keys that list it. `only`: of these kinds."""
        await load_keys(self._store, None)
        found: dict[ObjectId, set[bytes]] = {}
        for prefix, model in self._by_prefix.items():
            if only and model.KIND not in only:
                continue
            async for row in scan(self._store, *prefix_range((prefix,)), keys_only=True):
                obj = self.object_of(row.key)
                if obj is not None:
                    listed = found.setdefault(obj, set())
                    if model.is_list_row(unpack(row.key)):
                        listed.add(row.key)
        return found

    async def holders(self, keys: Iterable[bytes]) -> dict[bytes, ObjectId]:
        """Return the objects whose own rows these are, or were. Rows of lists are left out."""
        held: dict[Names, ObjectId] = {}
        for each in await self.all():
            held |= dict.fromkeys(await self.models[each.kind].held(each.path), each)
        found = {}
        for key in keys:
            names = _names_of(key)
            obj = self.object_of(key)
            if obj is not None and self.models[obj.kind].is_list_row(names):
                continue
            obj = obj or held.get(names[:3]) or held.get(names[:4])
            if obj is not None:
                found[key] = obj
        return found

    async def flaw(self, obj: ObjectId) -> str | None:
        """Return what an object lacks; None: it is whole, as far as its rows tell."""
        model = self.models[obj.kind]
        try:
            if not await model.exists(obj.path):
                return "its main row is missing"
            await model.check(obj.path)
        except DataLossError as error:
            return error.message
        return None

    async def broken(self) -> dict[ObjectId, str]:
        """Return the objects that are not whole, each with its `flaw`."""
        flaws = map_in_batches(as_async(await self.all()), self.flaw)
        return {obj: flaw async for obj, flaw in flaws if flaw}

    async def delete(self, obj: ObjectId) -> None:
        """Delete what is left of an object. Call `repair_lists` after the last one."""
        await self.models[obj.kind].delete(obj.path)

    async def repair_lists(self) -> None:
        """Make all lists, groups and counts agree with the objects. Nobody else may write meanwhile."""
        found = await self.all()

        async def repair(obj: ObjectId) -> None:
            try:
                await self.models[obj.kind].repair_lists(obj.path, found[obj])
            except DataLossError as error:
                log.warning("%s may be missing from lists: %s", obj, error)

        await gather_in_batches(repair, list(found))
        async for queue in queues(self._store):
            await Jobs(self._store).repair_groups(queue)
        for index in (WORKFLOW_INDEX, THREAD_INDEX, ITEM_LISTS):  # the next list builds it anew
            await delete_in_batches(self._store, *prefix_range((index,)))
        await self.repair_shared(found)

    async def repair_shared(self, objects: Iterable[ObjectId]) -> None:
        """Repair what connects these objects with others. Programs may run meanwhile."""
        paths: dict[str, list[Names]] = {}
        for obj in objects:
            paths.setdefault(obj.kind, []).append(obj.path)
        for kind, kind_paths in paths.items():
            await self.models[kind].repair_shared(kind_paths)


def _names_of(key: bytes) -> Names:
    try:
        return unpack(key)
    except InvalidArgumentError:
        return ()
