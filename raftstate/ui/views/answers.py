"""Answers to a job's question: the actions, and the form that fits the question's type."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Annotated, Any, ClassVar

from msgspec import Meta
from typing_extensions import override

from raftstate.admin.answers import check_answer
from raftstate.errors import ConflictError
from raftstate.models import AsyncJob, Wait
from raftstate.models.interface.jobs import answer_wait
from raftstate.ui import formats, schema_forms
from raftstate.ui.arguments import Input
from raftstate.ui.logins import Visitor
from raftstate.ui.views.audit_log import Note
from raftstate.ui.views.jobs import OnJob, open_job
from raftstate.ui.views.lists import Name


class _OnWait(OnJob, frozen=True):
    """Unlike `send`, this never leaves a message in the inbox, where it could answer a later question."""

    wait: Annotated[Name, Meta(description="The wait's `name`, as `waiting_for` has it.")]
    since: Annotated[
        Annotated[datetime, Meta(tz=True)] | None,
        Meta(description="The wait's `since` as you have seen it. If it is a new wait, nothing is done."),
    ] = None

    def _open_wait(self, job: AsyncJob) -> Wait:
        for each in job.waiting_for:
            is_named = (each.kind, each.name) == ("message", self.wait)
            if is_named and self.since in (None, each.since):
                return each
        raise ConflictError(f"job {self.id!r} no longer waits for {self.wait!r}; nothing was done")

    async def _wait(self, visitor: Visitor) -> Wait:
        return self._open_wait(await open_job(visitor, self.queue, self.id))

    def _will_get(self, wait: Wait, what: str) -> str:
        text, rest = formats.asked(wait.question)
        shown = formats.calls_in(wait.question) or ([] if rest is None else [rest])
        details = "".join(f"\n{formats.brief(each, 300)}" for each in shown)
        question = f"“{formats.cut(text, 300)}”" if text else f"its wait “{self.wait}”"
        return f"Job “{self.id}” will get {what} as the answer to {question}, and will go on.{details}"

    async def _answer(self, visitor: Visitor, data: object) -> None:
        while True:
            job = await open_job(visitor, self.queue, self.id)
            if await answer_wait(job, self._open_wait(job).name, data):
                return


class AnswerJob(_OnWait, frozen=True, kw_only=True):
    """Answer a job's question with yes or no. Its `receive` returns true or false."""

    yes: bool

    @property
    @override
    def label(self) -> str:
        return f"Answer {self._word}"

    @property
    @override
    def what(self) -> str:
        return f"answered “{self.wait}” with {self._word}"

    @property
    def _word(self) -> str:
        return "yes" if self.yes else "no"

    @override
    async def will(self, visitor: Visitor) -> str:
        wait = await self._wait(visitor)
        check_answer(wait, self.yes)
        return self._will_get(wait, self._word)

    @override
    async def do(self, visitor: Visitor) -> None:
        await self._answer(visitor, self.yes)


class ReplyToJob(_OnWait, frozen=True):
    """Give a job that waits for a message any data. They must fit the wait's `schema`, if it has one."""

    data: Any = None

    label: ClassVar = "Send data"
    inputs: ClassVar = (Input("data", "The data, as JSON", "json", is_required=False),)

    @property
    @override
    def what(self) -> str:
        return f"answered “{self.wait}” with data"

    @override
    async def will(self, visitor: Visitor) -> str:
        return self._will_get(await self._wait(visitor), "your data")

    @override
    async def form(self, visitor: Visitor, /) -> Sequence[Input]:
        schema = (await self._wait(visitor)).schema
        return self.inputs if schema is None else schema_forms.inputs_for(schema)

    @override
    async def arguments_in(self, visitor: Visitor, typed: dict[str, str], /) -> dict[str, Any]:
        schema = (await self._wait(visitor)).schema
        if schema is None or "data" in typed:
            return await super().arguments_in(visitor, typed)
        others = {name: text for name, text in typed.items() if not name.startswith(schema_forms.PREFIX)}
        return others | {"data": schema_forms.value_in(typed, schema)}

    @override
    async def run(self, visitor: Visitor) -> Note:
        """A typing error leaves no note."""
        check_answer(await self._wait(visitor), self.data)
        return await super().run(visitor)

    @override
    async def do(self, visitor: Visitor) -> None:
        await self._answer(visitor, self.data)
