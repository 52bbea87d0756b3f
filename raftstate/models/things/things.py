"""The list of all models. `Things` maps keys to their things, and checks or deletes those.

A *thing* is one object that a user can name, such as a job or a conversation; see `model`.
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
from raftstate.models.maintenance.langgraph_lists import PLACE as ITEM_LISTS
from raftstate.models.queue.all_queues import queues
from raftstate.models.things import kinds
from raftstate.models.things.jobs import Jobs
from raftstate.models.things.model import Model, Names, ThingId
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
"""The first key elements of rows that several things share, or that don't name their thing."""
NAMED_KINDS = ("agent", "conversation", "file", "job", "memory", "thread", "workflow")
PLACES = (*(place for model in MODELS for place in model.PLACES), *_SHARED)


class Things:
    """The things in a store. For an encrypted one, it takes a client with keys."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.models = {model.KIND: model(store) for model in MODELS}
        self._by_place = {place: model for model in self.models.values() for place in model.PLACES}

    def thing_of(self, key: bytes) -> ThingId | None:
        """Return the thing that a key names. This reads nothing; see `holders` for the other keys."""
        kind, path = self._locate(key)
        return ThingId(kind, path) if path else None

    def named(self, text: str) -> ThingId:
        """Return the thing that a user names as KIND:NAME. Raises InvalidArgumentError."""
        kind, _, name = text.partition(":")
        if kind not in NAMED_KINDS or not name:
            raise InvalidArgumentError(
                f"{text!r:.80} is not KIND:NAME, such as conversation:trip or job:mail:7; the kinds are"
                f" {', '.join(NAMED_KINDS)}"
            )
        return ThingId(kind, self.models[kind].path_named(name))

    def stands_alone(self, key: bytes) -> bool:
        """Return whether a row is no part of any thing, like a program's own key."""
        return self._locate(key)[1] is None

    def _locate(self, key: bytes) -> tuple[str, Names | None]:
        names = _names_of(key)
        match names:
            case (str(place), _, *_) if place in self._by_place:
                model = self._by_place[place]
                return model.KIND, model.path_of(names)
            case (place, _, *_) if place in _SHARED:
                return "", ()
        return "", None

    async def all(self, only: Collection[str] = ()) -> dict[ThingId, set[bytes]]:
        """Return each thing of which there is a row, with the keys that list it. `only`: of these kinds."""
        await load_keys(self._store, None)
        found: dict[ThingId, set[bytes]] = {}
        for place, model in self._by_place.items():
            if only and model.KIND not in only:
                continue
            async for row in scan(self._store, *prefix_range((place,)), keys_only=True):
                thing = self.thing_of(row.key)
                if thing is not None:
                    listed = found.setdefault(thing, set())
                    if model.is_list_row(unpack(row.key)):
                        listed.add(row.key)
        return found

    async def holders(self, keys: Iterable[bytes]) -> dict[bytes, ThingId]:
        """Return the things whose own rows these are, or were. Rows of lists are left out."""
        held: dict[Names, ThingId] = {}
        for each in await self.all():
            held |= dict.fromkeys(await self.models[each.kind].held(each.path), each)
        found = {}
        for key in keys:
            names = _names_of(key)
            thing = self.thing_of(key)
            if thing is not None and self.models[thing.kind].is_list_row(names):
                continue
            thing = thing or held.get(names[:3]) or held.get(names[:4])
            if thing is not None:
                found[key] = thing
        return found

    async def flaw(self, thing: ThingId) -> str | None:
        """Return what a thing lacks; None: it is whole, as far as its rows tell."""
        model = self.models[thing.kind]
        try:
            if not await model.exists(thing.path):
                return "its main row is missing"
            await model.check(thing.path)
        except DataLossError as error:
            return error.message
        return None

    async def broken(self) -> dict[ThingId, str]:
        """Return the things that are not whole, each with its `flaw`."""
        flaws = map_in_batches(as_async(await self.all()), self.flaw)
        return {thing: flaw async for thing, flaw in flaws if flaw}

    async def delete(self, thing: ThingId) -> None:
        """Delete what is left of a thing. Call `repair_lists` after the last one."""
        await self.models[thing.kind].delete(thing.path)

    async def repair_lists(self) -> None:
        """Make all lists, groups and counts agree with the things. Nobody else may write meanwhile."""
        found = await self.all()

        async def repair(thing: ThingId) -> None:
            try:
                await self.models[thing.kind].repair_lists(thing.path, found[thing])
            except DataLossError as error:
                log.warning("%s may be missing from lists: %s", thing, error)

        await gather_in_batches(repair, list(found))
        async for queue in queues(self._store):
            await Jobs(self._store).repair_groups(queue)
        for index in (WORKFLOW_INDEX, THREAD_INDEX, ITEM_LISTS):  # the next list builds it anew
            await delete_in_batches(self._store, *prefix_range((index,)))
        await self.repair_shared(found)

    async def repair_shared(self, things: Iterable[ThingId]) -> None:
        """Repair what connects these things with others. Programs may run meanwhile."""
        paths: dict[str, list[Names]] = {}
        for thing in things:
            paths.setdefault(thing.kind, []).append(thing.path)
        for kind, kind_paths in paths.items():
            await self.models[kind].repair_shared(kind_paths)


def _names_of(key: bytes) -> Names:
    try:
        return unpack(key)
    except InvalidArgumentError:
        return ()
