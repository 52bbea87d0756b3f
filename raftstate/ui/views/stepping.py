"""What all ways to step in have in common."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal, NamedTuple

import msgspec
from msgspec import Meta

from raftstate.errors import InvalidArgumentError
from raftstate.ui.views.notes import Note, Subject, noted
from raftstate.ui.visitors import Visitor


class Input(NamedTuple):
    """A field of a `StepIn` that a person types after reading the sentence."""

    field: str
    label: str
    kind: Literal["line", "text", "json"] = "line"


class Plan(msgspec.Struct, frozen=True):
    """`will`: what will happen, for the person who decides."""

    will: str


class StepIn(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A change that a person makes. Its fields are its arguments."""

    why: Annotated[str, Meta(max_length=500, description="The reason, for the note.")] = ""

    label: ClassVar[str]
    """The words on its button."""
    inputs: ClassVar[tuple[Input, ...]] = ()

    @property
    def subject(self) -> Subject:
        """The thing that it changes."""
        raise NotImplementedError

    @property
    def then(self) -> Subject:
        """The page that a person sees afterwards."""
        return self.subject

    @property
    def what(self) -> str:
        """What was done, for the note. It follows the person's name."""
        raise NotImplementedError

    async def will(self, visitor: Visitor) -> str:
        """Return what will happen. Raises if it can't be done as things are. `inputs` may be empty still."""
        raise NotImplementedError

    async def do(self, visitor: Visitor) -> None:
        """Make the change."""
        raise NotImplementedError

    async def run(self, visitor: Visitor) -> Note:
        """Make the change, and return its note."""
        for each in self.inputs:
            if each.kind != "json" and not getattr(self, each.field).strip():
                raise InvalidArgumentError(f"{each.field} is empty: {each.label.lower()}", field=each.field)
        await self.will(visitor)
        return await noted(visitor, self.subject, self.what, self.why, lambda: self.do(visitor))
