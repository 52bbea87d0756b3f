"""Makes a provider's compaction of the history a step, named like `compaction before model 3`.

The framework compacts with the bare model, so the wrapper of `Steps` doesn't see that request.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Any

from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.models.wrapper import WrapperModel

from raftstate._util.private_names import PrivateNames, require
from raftstate.integrations._shared.agents.run import AgentRun
from raftstate.integrations.pydantic_ai.steps import RESPONSE

_COMPACTS = PrivateNames(
    "pydantic-ai-slim", "pydantic_ai.capabilities.abstract", words="_has_compact_history"
)


def compactions_for(run: AgentRun, agent: Any, capabilities: list[Any]) -> list[Any]:
    """Return our capability, but only if another one compacts.

    If any capability has this hook, the framework handles a context overflow differently.
    """
    require(_COMPACTS)
    with suppress(NotImplementedError):  # an agent of the program's own class may have none
        capabilities = [agent.root_capability, *capabilities]
    compacts = any(getattr(each, "_has_compact_history", False) for each in capabilities)
    return [_Compactions(run)] if compacts else []


class _Compactions(AbstractCapability[Any]):
    def __init__(self, run: AgentRun) -> None:
        self._run = run

    def get_ordering(self) -> CapabilityOrdering:
        return CapabilityOrdering(position="outermost")

    async def compact_history(self, ctx: Any, request: Any) -> None:
        """Give the capabilities after this one our model, and let them compact."""
        given = request.conversation_request
        request.conversation_request = replace(given, model=_Model(given.model, self._run))


class _Model(WrapperModel):
    def __init__(self, wrapped: Any, run: AgentRun) -> None:
        super().__init__(wrapped)
        self._run = run

    async def compact_messages(self, request_context: Any, **options: Any) -> Any:
        async def compact() -> str:
            response = await self.wrapped.compact_messages(request_context, **options)
            return RESPONSE.dump_json([response]).decode()

        run = self._run
        model = f"model {self._run.turns + 1}"
        name = run.numbered(f"{run.prefix}compaction before {model}")
        # A stored run may have the model's answer, but no such step before it. Its replay must not add one.
        is_past = await run.running.has_result(run.prefix + model)
        is_step = not is_past or await run.running.has_outcome(name)
        return RESPONSE.validate_json(await (run.job.step(name, compact) if is_step else compact()))[0]
