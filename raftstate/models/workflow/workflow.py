"""Workflows: named chains of checkpoints. Each checkpoint is a complete state that can be restored.

`states` has the calls that save and restore. `rows` defines the layout in the store, `chain` decides which
checkpoints are stored as differences, `saving` and `pruning` add and delete them, and `run` has the steps of
a claimed workflow.
"""

from __future__ import annotations

import asyncio
import builtins
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, NamedTuple

import msgspec

from raftstate import models
from raftstate.errors import (
    ConflictError,
    DataLossError,
    InvalidArgumentError,
    NotFoundError,
    OutOfRangeError,
    PermissionDeniedError,
)
from raftstate.models.base.arguments import Choice, check_whole, duration_s
from raftstate.models.base.change import Change, commit_all
from raftstate.models.base.filters import Period, wanted_metadata
from raftstate.models.base.follow import AsyncFollower
from raftstate.models.base.store import Store, Timeout, clocks_of
from raftstate.models.codec.diff import Difference, Pattern, Undecided, differences, merge
from raftstate.models.workflow.checkpoints import Checkpoint, is_checkpoint_id
from raftstate.models.workflow.deletion import delete_workflow
from raftstate.models.workflow.expiry import WorkflowExpiry, owned_workflow
from raftstate.models.workflow.follow import follow
from raftstate.models.workflow.keys import claim_key
from raftstate.models.workflow.lists import checkpoints, find
from raftstate.models.workflow.migrations import state_in
from raftstate.models.workflow.owner import WorkflowOwner
from raftstate.models.workflow.patterns import check_patterns, saved_sets
from raftstate.models.workflow.payments import lives
from raftstate.models.workflow.payments.followed import followed_errors, put_error
from raftstate.models.workflow.pruning import prune
from raftstate.models.workflow.rows import CheckpointRows, Damaged, Loaded
from raftstate.models.workflow.runs import Run, read_runs
from raftstate.models.workflow.states import Restored as Restored  # some pickles name this module
from raftstate.models.workflow.states import StateCalls
from raftstate.models.workflow.steps import FailedAttempt, Step, copy_steps, list_attempts, list_steps
from raftstate.protocol.effects import WholeCall

LIST_LIMIT_DEFAULT = 100
"""Few enough to read their rows quickly, states included."""
CLAIM_S = 10.0
"""How long a claim can outlast a worker that has died or can't reach the store."""


class Merged(msgspec.Struct, frozen=True):
    """A state with the changes of two sides. `undecided`: the conflicts; these parts are as in ours."""

    state: Any
    undecided: tuple[Undecided, ...]


class AsyncWorkflow(StateCalls):
    """A workflow's checkpoints in a store. Several tasks may share it; their checkpoints form one chain.

    Args:
        store: the store that holds it.
        name: the workflow's name; not empty.
        now: the clock for `created_at`.
        writer: random bits that no other object uses.
        migrations: see `AsyncClient.workflow`.
        on_checkpoint: see `AsyncClient.workflow`.
        expiry: how long it is kept; None: as it is stored.
    """

    async def list(
        self,
        limit: int = LIST_LIMIT_DEFAULT,
        *,
        tag: str | None = None,
        metadata: Mapping[Any, Any] | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        timeout: Timeout = None,
    ) -> list[Checkpoint]:
        """Return up to `limit` checkpoints, newest first.

        `tag`: only the one with this tag. `metadata`: only those whose metadata has these keys and values.
        `since`, `until`: only those saved from that moment on, and before that one.
        """
        check_whole(limit, "limit", 1)
        wanted = wanted_metadata(metadata)
        period = Period(since, until).checked()
        if await self._expiry.has_expired(timeout):
            return []
        return await checkpoints(self._rows, limit, tag, wanted, period, timeout)

    async def steps(self, *, timeout: Timeout = None) -> builtins.list[Step]:
        """Return the steps with a stored result, in the order of completion."""
        return [] if await self._expiry.has_expired(timeout) else await list_steps(self._rows, timeout)

    async def runs(self, limit: int = 20, *, timeout: Timeout = None) -> builtins.list[Run]:
        """Return up to `limit` of the last 100 runs, newest first: when each began, and how it ended.

        A run is one `claim`. If it stored nothing and ended well, it is left out, unless the run before it
        had gone wrong.

        Each run costs a commit at its start, and one at its end. A failed run restarts the workflow's `keep`.
        """
        check_whole(limit, "limit", 1)
        has_expired = await self._expiry.has_expired(timeout)
        return [] if has_expired else (await read_runs(self._rows, limit, timeout)).runs

    async def failed_attempts(self, *, timeout: Timeout = None) -> builtins.list[FailedAttempt]:
        """Return the failed calls of steps in the last 100 runs, with their errors, the oldest first."""
        return [] if await self._expiry.has_expired(timeout) else await list_attempts(self._rows, timeout)

    def follow(self, *, after: str | int | None = None) -> AsyncFollower:
        """Return the workflow's steps and checkpoints in order, and then each new one as it is stored.

        The kinds of updates: "step" with a `Step`, "checkpoint" with a `Checkpoint`, and "deleted".

        Args:
            after: the id of the last update that you have, or a revision; None: from the beginning.
        """
        return follow(self._rows, self._expiry, after)

    async def owner(self, *, timeout: Timeout = None) -> str | None:
        """Return who has claimed the workflow, as readable text: process and machine. None: nobody."""
        row = await self._store.get(claim_key(self._rows.prefix), timeout=timeout)
        if await self._expiry.owner.is_anothers(timeout):
            await self._expiry.has_expired(timeout)  # raises, unless it has
        return None if row is None else row.value.decode(errors="replace")

    async def prune(
        self,
        keep: int | None = None,
        *,
        older_than: float | timedelta | None = None,
        keep_tagged: bool = True,
        timeout: Timeout = None,
    ) -> int:
        """Delete old checkpoints. Others can keep saving meanwhile.

        All remaining checkpoints can be restored. For that, the oldest of them is stored whole, so every
        prune costs about as much as one large checkpoint.

        Args:
            keep: always keep this many of the newest, at least 1 (the default with `older_than`).
            older_than: of the rest, delete only those saved more seconds ago than this; None: delete all.
            keep_tagged: also keep checkpoints with a tag.
            timeout: seconds for each request to the store.

        Returns:
            The number of deleted checkpoints.

        Raises:
            InvalidArgumentError: neither `keep` nor `older_than` was given, or one of them is malformed.
        """
        older_than_s = None if older_than is None else duration_s(older_than, "older_than")
        if keep is None and older_than is None:
            raise InvalidArgumentError("say what to keep: prune(keep=10), or older_than=timedelta(days=30)")
        keep = 1 if keep is None else keep
        check_whole(keep, "keep", 1)
        with WholeCall():
            async with self._lock.here():
                await self._expiry.clear(timeout)
                behind_ms = min(clocks_of(self._rows.store).apart_ms, 0)  # both clocks must find them old
                now = self._clock() + timedelta(milliseconds=behind_ms)
                count = await prune(self._rows, keep, older_than_s, keep_tagged, now, timeout)
                await self._expiry.update_entry(timeout)
                return count

    async def verify(self, *, timeout: Timeout = None) -> builtins.list[Damaged]:
        """Read every checkpoint, and return those that can't be restored, because they are damaged or depend
        on a deleted one.
        """
        return [] if await self._expiry.has_expired(timeout) else await self._rows.damaged(timeout)

    async def fork(
        self, name: str, id: str | None = None, *, tag: str | None = None, timeout: Timeout = None
    ) -> AsyncWorkflow:
        """Create another workflow that continues from a checkpoint of this one.

        It begins with the checkpoint's state, and with the step results and events from before it. So the
        same code repeats only the later steps there. It has the same `keep`.

        Args:
            name: the new workflow's name.
            id: the checkpoint's id. Without `id` and `tag`: the newest.
            tag: the checkpoint's tag.
            timeout: seconds for each request to the store.

        Raises:
            ConflictError: a workflow of that name exists.
            NotFoundError: the checkpoint does not exist.
        """
        choice = Choice(id, tag=tag).checked()
        source = await self._rows.load(await self._id_of(choice, timeout), timeout)
        with WholeCall():
            fork = self._open(name)
            await fork._expiry.before_write(timeout)
            if await fork._rows.exists(timeout):
                raise ConflictError(
                    f"there is a workflow {name!r} already: fork to another name, or delete that one first"
                )
            fork = self._open(name, owner=await self._expiry.owner.stored(timeout))
            # The checkpoint is written last, so a fork that has it is complete.
            life = None
            with suppress(PermissionDeniedError):  # such a user gets no idempotency keys
                life, _ = await lives.life_of(self._store, fork._rows.prefix, timeout)
            if life is not None:  # with steps and no number, it would pass for a first life
                await commit_all(
                    fork._rows.store, [Change((), (lives.put_own(fork._rows.prefix, life),))], timeout=timeout
                )
            async for revision, error in followed_errors(self._rows, timeout):
                if revision <= source.checkpoint.revision:
                    await commit_all(
                        fork._rows.store, [Change((), (put_error(fork._rows, error),))], timeout=timeout
                    )
            await copy_steps(self._rows, fork._rows, source.checkpoint.revision, timeout)
            await self.events._share(fork.events, source.checkpoint.revision, timeout)
            metadata = source.record.metadata
            await fork._reporter.watch(
                "save", fork._saver.save(source.state, metadata, None, timeout, source)
            )
            fork._expiry.leave_as_stored()
            return fork

    async def roll_back(
        self, id: str | None = None, *, tag: str | None = None, timeout: Timeout = None
    ) -> Checkpoint:
        """Save a copy of a checkpoint as the newest, so that the next worker continues from it.

        The state and the metadata are copied as they are stored, so this needs neither your classes nor your
        migrations. All checkpoints stay. Finished steps don't run again; to repeat them, use `fork`.

        A worker that runs meanwhile may save a newer state. To rule that out, claim the workflow, and call
        `roll_back` of the run that `claim` gives.

        Args:
            id: the checkpoint's id. Without `id` and `tag`: the newest.
            tag: the checkpoint's tag. The tag stays where it is.
            timeout: seconds for each request to the store.

        Returns:
            The new checkpoint. Its parent is the one that was copied.

        Raises:
            NotFoundError: the checkpoint does not exist.
        """
        choice = Choice(id, tag=tag).checked()
        async with self._lock.here():
            source = await self._rows.load(await self._id_of(choice, timeout), timeout)
            self._saver.last = source
            self._saver.sequence = None
            saving = self._saver.save(source.state, source.record.metadata, None, timeout, source)
            return (await self._reporter.watch("save", saving)).checkpoint

    async def diff(
        self, old: str, new: str | None = None, *, timeout: Timeout = None
    ) -> builtins.list[Difference]:
        """Return the differences between the states of two checkpoints.

        Args:
            old: the id or tag of a checkpoint.
            new: the id or tag of another one; None: the newest.
            timeout: seconds for each request to the store.

        Returns:
            The parts that differ, as small as possible. `str()` of a part gives a readable line.

        Raises:
            NotFoundError: a checkpoint does not exist.
        """
        states = []
        for each in (old, new):
            is_id = each is not None and is_checkpoint_id(each)
            found = await self._id_of(Choice(each) if is_id else Choice(tag=each), timeout)
            states.append(state_in(await self._rows.load(found, timeout), self._migrations))
        return differences(*states)

    async def merge(
        self,
        other: str | None = None,
        *,
        id: str | None = None,
        combine: bool = True,
        counters: Iterable[str | Pattern] = (),
        sets: Iterable[str | Pattern] = (),
        timeout: Timeout = None,
    ) -> Merged:
        """Return the newest state merged with changes made elsewhere. Nothing is saved.

        Items that both sides have appended to a list are joined, different changes of a number are added up,
        and a set gets the additions and removals of both. Other parts that both have changed differently stay
        as they are here, and are reported as `undecided`.

        So is a number that both have changed alike, unless `counters` names it: both may have set it, or both
        may have added to it. Other equal changes count once.

        Use `combine=False` for ids and times. If you have merged this fork before, also name no `counters`.

        Args:
            other: a workflow forked from this one, or the one that this was forked from; None: this workflow,
                if two writers have saved concurrently.
            id: the other checkpoint's id; None: the newest of `other`.
            combine: False: such lists and numbers are undecided, too, apart from `counters` and sets.
            counters: where all changes of a number add up; a new one counts from 0. Each is a key of the
                state, or a path such as `("agents", ..., "calls")`, in which `...` is any key. It covers all
                numbers below it.
            sets: the keys or paths of lists to merge as sets. Fields that were saved as sets need no entry.
            timeout: seconds for each request to the store.

        Raises:
            InvalidArgumentError: the two have no common ancestor.
            NotFoundError: a checkpoint does not exist.
            DataLossError: their common ancestor was deleted.
        """
        if other is None and id is None:
            raise InvalidArgumentError("name the workflow, or the id of the checkpoint, to merge", field="id")
        counter_paths = check_patterns(counters, "counters")
        set_paths = check_patterns(sets, "sets")
        their_rows = self._rows if other is None else CheckpointRows(self._store, other)
        ours = CheckpointRef(self._rows, await self._id_of(Choice(), timeout))
        await WorkflowOwner(self._store, their_rows.workflow, self._expiry.owner.given).check(timeout)
        their_id = id or await self._open(their_rows.workflow)._id_of(Choice(), timeout)
        theirs = CheckpointRef(their_rows, their_id)
        base = await common_ancestor(ours, theirs, timeout)
        sides = [await each.rows.load(each.id, timeout) for each in (ours, theirs)]
        base_state, our_state, their_state = (state_in(each, self._migrations) for each in (base, *sides))
        set_paths += [path for side in sides for path in saved_sets(side.state)]
        state, undecided = merge(base_state, our_state, their_state, combine, counter_paths, set_paths)
        return Merged(state, tuple(undecided))

    def _open(self, name: str, store: Store | None = None, owner: str | None = None) -> AsyncWorkflow:
        """Return a workflow in the same store, unless another is given. A new one gets `owner`."""
        store = store or self._store
        store = owned_workflow(store, name, owner)
        return AsyncWorkflow(
            store,
            name,
            now=self._clock,
            migrations=self._migrations,
            on_checkpoint=self._reporter.listener,
            expiry=WorkflowExpiry(store, name, self._expiry.keep_ms, owner),
        )

    async def _id_of(self, choice: Choice, timeout: Timeout) -> str:
        """Return the id of a checkpoint that must exist."""
        found = await find(self._rows, self._expiry, choice, timeout)
        if found is None:
            raise NotFoundError(f"workflow {self.name!r} has no checkpoint", field="id")
        return found

    async def delete(self, *, timeout: Timeout = None) -> None:
        """Delete the workflow with its checkpoints, events and step results.

        A worker that has claimed it can't write any more, so the workflow does not come back. If the name is
        used again within 30 days, its steps get new idempotency keys.

        If this is interrupted, the workflow is either still restorable or has no checkpoint. Repeat the call,
        or let the next claim finish it.
        """
        with WholeCall():
            async with self._lock.here():
                await self._expiry.owner.check(timeout)
                has_events, _ = await asyncio.gather(
                    self.events._exist(timeout), self._expiry.read_entry(timeout)
                )
                await delete_workflow(self._rows, self.events, timeout)
                if has_events:
                    # Delete what others have added meanwhile. This workflow's own claim is gone by now.
                    await self._open(self.name).events._delete(timeout, self._expiry.owner)
                self._saver.last = None
                self._saver.sequence = None

    def claim(
        self,
        *,
        ttl: float | timedelta = CLAIM_S,
        timeout: float | timedelta | None = None,
        strict: bool = False,
        record: bool = True,
    ) -> models.AsyncWorkflowRun:
        """Claim this workflow for one worker at a time. Use the result in a `with` block.

        Args:
            ttl: how long the claim survives a worker that has died or lost its connection, in seconds.
            timeout: how long to wait while another worker has the workflow, in seconds; 0: don't wait; None:
                wait for ever.
            strict: refuse a step without a result while there are stored results that this run has not asked
                for. So renaming a step can't repeat its work. Use it if your code always runs its steps in
                the same order.
            record: store how the run ends; see `runs`. False is for tools that repair a workflow: a failed
                one then stays failed.

        Returns:
            A `raftstate.models.AsyncWorkflowRun`, which runs steps and stores their results.

        Raises:
            WaitTimeoutError: at the beginning of the block: another worker still has the workflow.
            DeadlineError: the store did not answer, so the workflow may be free.
        """
        listener = self._reporter.listener
        return models.AsyncWorkflowRun(
            self._store, self.name, ttl, timeout, strict, self._migrations, listener, self._expiry, record
        )


# ---- the common ancestor of two checkpoints, which may be in forks


class CheckpointRef(NamedTuple):
    """A reference to a checkpoint of a workflow."""

    rows: CheckpointRows
    id: str

    @property
    def name(self) -> tuple[str, str]:
        """A name that is unique in the store."""
        return self.rows.workflow, self.id


async def common_ancestor(ours: CheckpointRef, theirs: CheckpointRef, timeout: Timeout) -> Loaded:
    """Return the latest common ancestor of two checkpoints.

    Raises:
        InvalidArgumentError: they have no common ancestor.
        DataLossError: the common ancestor was deleted or is damaged.
    """
    sides = [_ancestors(ours, timeout), _ancestors(theirs, timeout)]
    seen: list[dict[tuple[str, str], CheckpointRef]] = [{}, {}]
    unfinished = [0, 1]
    while unfinished:
        for side in tuple(unfinished):
            try:
                name, ref = await anext(sides[side])
            except StopAsyncIteration:
                unfinished.remove(side)
                continue
            seen[side][name] = ref
            if name in seen[1 - side]:
                return await _load_either(ref, seen[1 - side][name], timeout)
    raise InvalidArgumentError(
        f"can't merge checkpoint {theirs.id} of {theirs.rows.workflow!r} into {ours.id} of"
        f" {ours.rows.workflow!r}: they have no common ancestor, or it was deleted long ago",
        field="other",
    )


async def _ancestors(
    ref: CheckpointRef, timeout: Timeout
) -> AsyncIterator[tuple[tuple[str, str], CheckpointRef]]:
    """Yield a checkpoint, its parent, and so on: each one's name, and where its state is."""
    while True:
        yield ref.name, ref
        try:
            checkpoint, _ = await ref.rows.fetch(ref.id, timeout)
        except OutOfRangeError:
            return
        if checkpoint.origin is not None:
            # The first checkpoint of a fork has the same state as the one it was forked from.
            workflow, origin_id = checkpoint.origin
            yield checkpoint.origin, ref
            ref = CheckpointRef(CheckpointRows(ref.rows.store, workflow), origin_id)
        elif checkpoint.parent is not None:
            ref = CheckpointRef(ref.rows, checkpoint.parent)
        else:
            return


async def _load_either(one: CheckpointRef, other: CheckpointRef, timeout: Timeout) -> Loaded:
    try:
        return await one.rows.load(one.id, timeout)
    except OutOfRangeError:
        try:
            return await other.rows.load(other.id, timeout)
        except OutOfRangeError:
            raise DataLossError(
                f"can't merge: checkpoint {one.id} of {one.rows.workflow!r}, which both sides come from, was"
                " deleted"
            ) from None
