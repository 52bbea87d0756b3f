"""The base class of actions, by which an operator changes something.

An action has two steps. `plan` says in one sentence what will happen, and gives a ticket. `run` makes the
change if that sentence still holds, and stores a note about who did it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from secrets import token_hex
from typing import Annotated, Any, ClassVar

import msgspec
from msgspec import Meta

from raftstate.errors import ConflictError, InvalidArgumentError
from raftstate.ui.arguments import Input, from_json
from raftstate.ui.logins import Visitor
from raftstate.ui.spans import Span
from raftstate.ui.views.audit_log import Note, Subject, noted


class Plan(msgspec.Struct, frozen=True):
    """`will`: what will happen, for the person who decides. `ticket`: send it with the POST."""

    will: str
    ticket: str


Ticket = Annotated[
    str,
    Meta(
        pattern=r"^([0-9a-f]{16}-[0-9a-f]{16})?$",
        description="That of the GET. With it, the change is made only once, and only while `will` is true.",
    ),
]
"""The id of the note that will record the action, and a hash of the plan's sentence."""


class Action(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A change that a person makes. Its fields are its arguments."""

    why: Annotated[str, Meta(max_length=500, description="The reason, for the note.")] = ""
    ticket: Ticket = ""

    inputs: ClassVar[tuple[Input, ...]] = ()
    is_final: ClassVar[bool] = False
    """Whether it destroys something. Its button is red then."""

    @property
    def label(self) -> str:
        """The words on its button."""
        raise NotImplementedError

    @property
    def subject(self) -> Subject:
        """The object that it changes."""
        raise NotImplementedError

    @property
    def then(self) -> Subject:
        """The page that a person sees afterwards."""
        return self.subject

    @property
    def what(self) -> str:
        """What was done, for the note. It follows the person's name."""
        raise NotImplementedError

    def owned_keys(self, _visitor: Visitor, /) -> Span | None:
        """Return the object's keys. The first one shows its owner. None: such objects have no owners."""
        return None

    async def variants(self, _visitor: Visitor, /) -> Mapping[str, Mapping[str, str]]:
        """Return what a person may choose instead: the words of each link, and the arguments that it adds."""
        return {}

    async def form(self, _visitor: Visitor, /) -> Sequence[Input]:
        """Return what a person types after reading the sentence."""
        return self.inputs

    async def arguments_in(self, _visitor: Visitor, typed: dict[str, str], /) -> dict[str, Any]:
        """Return the arguments that a person has typed into the form. Raises InvalidArgumentError."""
        as_json = {each.field for each in self.inputs if each.kind == "json"}
        return {name: from_json(text, name) if name in as_json else text for name, text in typed.items()}

    async def plan(self, visitor: Visitor) -> Plan:
        """Return what will happen. Raises as `will`."""
        will = await self.will(visitor)
        return Plan(will, f"{token_hex(8)}-{blake2b(will.encode(), digest_size=8).hexdigest()}")

    async def will(self, visitor: Visitor) -> str:
        """Return what will happen. Raises if it can't be done as things are. `inputs` may be empty still."""
        raise NotImplementedError

    async def do(self, visitor: Visitor) -> str | None:
        """Make the change. If a part was left out, return the words for the note."""
        raise NotImplementedError

    async def run(self, visitor: Visitor) -> Note:
        """Make the change, and return its note."""
        for each in self.inputs:
            if each.kind != "json" and not getattr(self, each.field).strip():
                raise InvalidArgumentError(f"{each.field} is empty: {each.label.lower()}", field=each.field)
        plan = await self.plan(visitor)
        id, _, plan_hash = (self.ticket or plan.ticket).partition("-")
        if not plan.ticket.endswith(plan_hash):
            raise ConflictError("things have changed since you were asked; nothing was done. Look again")
        owner = await self._owner(visitor)
        try:
            return await noted(
                visitor, id, owner, self.subject, self.what, self.why, lambda: self.do(visitor)
            )
        finally:
            visitor.kept.clear()  # Home must not ask for what this person has just done

    async def _owner(self, visitor: Visitor) -> str | None:
        keys = self.owned_keys(visitor)
        if keys is None or visitor.client.encryption is None:
            return None
        rows = await visitor.client.range(*keys, limit=1, skip_count=True)
        if not rows.kvs:
            raise ConflictError(f"the {self.subject.view} is gone by now; nothing was done")
        return rows.kvs[0].owner or None
