"""The steps of a job: a workflow's, in the job's rows and under its claim."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from raftstate.errors import FailedPreconditionError
from raftstate.models.base.failures import Failure
from raftstate.models.base.records import id_component
from raftstate.models.base.steps.runner import Kept, StepRunner
from raftstate.models.codec import codec
from raftstate.models.queue.rows import log
from raftstate.models.queue.waits.keys import check_name
from raftstate.models.queue.waits.record import Parked
from raftstate.models.queue.waits.run import JobRun, in_step_of
from raftstate.models.queue.waits.timeline import Entry
from raftstate.protocol.operations import Put

_MANY_STEPS = 10_000


class JobSteps(StepRunner):
    """The named calls of one run of a job. Steps, waits and children share their names."""

    def __init__(self, run: JobRun) -> None:
        super().__init__(run.what)
        self.run = run
        self.task = run.task
        self.open_waits: dict[str, Parked] = {}
        """The waits that can't end yet, by their names."""

    def _check_name(self, name: str) -> None:
        id_component(name, "step", "name")

    def _require_claim(self) -> None:
        self.run.require_claim()

    def _calling(self) -> AbstractContextManager[None]:
        return self.run.calling()

    def _use_name(self, name: str) -> None:
        super()._use_name(name)
        if len(self._begun) == _MANY_STEPS:
            told = self._what, f"{_MANY_STEPS:,}"
            log.warning("%s has %s steps, and replays them after each wait; loop with job.again()", *told)

    @contextmanager
    def named_call(self, name: str, what: str) -> Iterator[None]:
        """Return the block around a wait or a `start`. If that fails, its name is free again."""
        with self.run.calling():
            check_name(name, what)
            if what == "wait" and in_step_of.get() is self.run:
                raise FailedPreconditionError(
                    f"{self._what} can't wait for {name!r:.80} within a step; wait before or after the step"
                )
            self._use_name(name)
            try:
                yield
            except BaseException:
                self.forget_step(name)
                raise

    @contextmanager
    def _running(self, name: str) -> Iterator[None]:
        is_outermost, within = in_step_of.get() is not self.run, in_step_of.set(self.run)
        try:
            with super()._running(name):
                yield
        except Exception as error:
            # A replay of the outer step's error skips the inner steps, so theirs would come at a wrong time.
            if is_outermost:
                self.run.note_error(name, error)
            raise
        finally:
            in_step_of.reset(within)

    async def _find_result(self, name: str) -> Kept | None:
        run = self.run
        await run.replay(name)
        if (row := await run.stored(run.keys.named("step", name))) is not None:
            return Kept(name, codec.decode(row.value), None)
        if (row := await run.stored(run.keys.named("step failed", name))) is not None:
            return Kept(name, *codec.decode_row(row.value, tuple[str, str], f"step {name!r:.80}"))
        await run.check_cancel(name)
        return None

    async def _store_result(self, kept: Kept, seconds: float | None) -> Kept:
        run, name = self.run, kept.name
        if kept.error is not None:
            entry = Entry("step", name, seconds, failure=Failure(f"{kept.error}: {kept.value}"[:1_000]))
            put = Put(run.keys.named("step failed", name), codec.encode([kept.value, kept.error], "result"))
            await run.write(put, run.entry(entry))
            return kept
        encoded = codec.encode(kept.value, "result")
        await run.write(Put(run.keys.named("step", name), encoded), run.entry(Entry("step", name, seconds)))
        return Kept(name, codec.decode(encoded), None)

    async def _store_attempt(self, name: str, number: int, seconds: float, failure: Failure) -> None:
        await self.run.write(self.run.entry(Entry("attempt", name, seconds, number, failure)))
