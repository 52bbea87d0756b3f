"""Copies agents for one run, so that their requests, tool calls and handoffs are steps.

The SDK has no hook around these, so the copies get proxies. The user's agents stay as they are, but
for their lazy fields, which are loaded.
"""

from __future__ import annotations

from copy import copy
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any, NoReturn

from agents import Agent, Model, ModelResponse, RunConfig, Usage, handoff
from agents import tool as sdk_tools
from agents.mcp import MCPServerStdio
from openai.types.responses import ResponseFunctionToolCall

from raftstate._util.private_names import PrivateNames, require
from raftstate.integrations._shared.agents.run import AgentRun
from raftstate.integrations.openai_agents import models, streams, tools
from raftstate.models.interface.running_job import misuse
from raftstate.models.queue.timeline.dialogue import ToolCall, ToolResult

_NO_OUTPUT = ToolResult(text="", native="")
"""The result of a handoff, and of the first step of an agent that is a tool."""
_REFUSED = sdk_tools.ApplyPatchTool, sdk_tools.ComputerTool, sdk_tools.CustomTool, sdk_tools.LocalShellTool
_ENTER = {"type": "function_call", "name": "raftstate_enter", "call_id": "raftstate_enter", "arguments": "{}"}
_LAZY_FIELDS = PrivateNames("openai-agents", "agents.agent", "Agent._bind_configuration")
"""Loads an agent's lazy fields. The public ways to do so also ask its MCP servers and run its callbacks."""
_SKILLS = (
    PrivateNames("openai-agents", "agents.agent", words="_skill_plan"),
    PrivateNames("openai-agents", "agents.skills._binding", "SkillBinding.script_tool"),
)
"""The tools of an agent's skills, and which of them runs scripts."""
_HANDOFF_TARGET = PrivateNames("openai-agents", "agents.handoffs", words="_agent_ref")
"""The agent of a handoff that `handoff()` has made. The only public way to get it runs `on_handoff`."""


class _ConfigIsUsed(BaseException):
    """A `BaseException`, so that the tool's error handler doesn't catch it."""


class _Probe(RunConfig):
    """Shows whether a run uses this config, and then ends that run before it has any effect."""

    def __getattribute__(self, name: str) -> NoReturn:
        raise _ConfigIsUsed


class Steps:
    """The copies for one run of the SDK. An agent that is a tool has a run of its own for each call.

    Args:
        run: makes the steps.
        config: the user's `RunConfig`.
        stream: whether to ask the models for streams.
        origins: for the id of each copy, the user's agent and the run. Nested runs add theirs.
    """

    def __init__(self, run: AgentRun, config: Any, stream: bool, origins: dict[int, Any]) -> None:
        for names in (_LAZY_FIELDS, _HANDOFF_TARGET, *_SKILLS):
            require(names)
        self._run = run
        self._given = config
        self._stream = stream
        self._origins = origins
        self._copies: dict[int, Any] = {}
        self._nested: dict[str, Steps] = {}
        self._calls: tuple[ToolCall, ...] = ()
        self.config = copy(config)
        self.config.model = self._model(config.model)
        self.config.model_provider = SimpleNamespace(
            get_model=lambda name: self._model(config.model_provider.get_model(name))
        )

    def _refuse(self, what: str, advice: str) -> NoReturn:
        raise misuse(self._run.job, f"run_agent can't make {what} durable; {advice}", "agent")

    async def copy_of(self, agent: Any) -> Any:
        """Return the copy of an agent. This also copies all agents that it can hand off to."""
        if id(agent) not in self._copies:
            # The copy shares the state of the lazy fields, so loading them there would break the original.
            await agent._bind_configuration()
            own = copy(agent)
            self._copies[id(agent)] = own
            self._origins[id(own)] = agent, self._run
            self._run.stdio_servers.update(
                it.name for it in agent.mcp_servers if isinstance(it, MCPServerStdio)
            )
            of_skills = {id(each) for each in self._prepare_skills(own)}

            async def get_all_tools(ctx: Any) -> list[Any]:  # these include the tools of MCP servers
                found = await type(agent).get_all_tools(own, ctx)
                return [each if id(each) in of_skills else self._tool(each) for each in found]

            own.model = self._model(agent.model)
            own.get_all_tools = get_all_tools
            own.tools = [self._tool(each) for each in agent.tools]
            own.handoffs = [await self._handoff(each) for each in agent.handoffs]
        return self._copies[id(agent)]

    # ---- models

    def _model(self, model: Any) -> Any:
        return models.ModelProxy(model, self._ask) if isinstance(model, Model) else model

    async def _ask(self, model: Any, request: dict[str, Any]) -> Any:
        server = streams.server_for(model) if self._stream else None
        turn = await self._run.model(partial(models.ask, model, request), server)
        self._calls = turn.calls
        return models.response_of(turn)

    # ---- tools

    def _tool(self, tool: Any) -> Any:
        if isinstance(tool, _REFUSED) or (isinstance(tool, sdk_tools.ShellTool) and tool.executor):
            self._refuse(f"the {type(tool).__name__} {tool.name!r}", "use a function tool")
        if not isinstance(tool, sdk_tools.FunctionTool) or type(tool.on_invoke_tool) is tools.InvokerProxy:
            return tool
        is_agent = getattr(sdk_tools.get_function_tool_origin(tool), "type", None) == "agent_as_tool"
        return tools.copy_of(tool, partial(self._call_agent if is_agent else self._call_function, tool))

    def _prepare_skills(self, own: Any) -> tuple[Any, ...]:
        """Make the tools of a copy's skills steps, and return them.

        The SDK knows these tools by identity, so we replace them in its own record.
        """
        skills = own._skill_plan.skills
        if skills:
            script = skills.script_tool and self._tool(skills.script_tool)
            own_tools = tuple(
                script if each is skills.script_tool else tools.copy_of(each, partial(self._read_skill, each))
                for each in skills.tools
            )
            skills = replace(skills, tools=own_tools, script_tool=script)
            own._skill_plan = replace(own._skill_plan, skills=skills)
        return skills.tools if skills else ()

    async def _read_skill(self, tool: Any, ctx: Any, arguments: str) -> Any:
        """Read in each replay, because that unlocks the skill's files and scripts. The step has the text."""
        _, result = await tools.call_and_keep(tool, ctx, arguments, self._given)

        async def keep() -> ToolResult:
            return result

        return tools.output_of(tool, ctx, await self._run.tool(_call_of(ctx), keep))

    async def _call_function(self, tool: Any, ctx: Any, arguments: str) -> Any:
        async def call() -> ToolResult:
            return (await tools.call_and_keep(tool, ctx, arguments, self._given))[1]

        return tools.output_of(tool, ctx, await self._run.tool(_call_of(ctx), call))

    # ---- agents as tools

    async def _call_agent(self, tool: Any, ctx: Any, arguments: str) -> Any:
        """Run the agent outside a step, because the SDK must see its open approvals in each replay.

        We reach that run only through its `RunConfig`, but `as_tool` may have a config of its own. So a first
        step finds out which one is used. If it is not ours, that step is the whole run. A tool with a timeout
        is one step, too: a replay is quicker, and would go on where the first run has timed out.
        """

        async def probe() -> ToolResult:
            config = object.__new__(_Probe) if tool.timeout_seconds is None else self._given
            try:
                output, result = await tools.call_and_keep(tool, ctx, arguments, config)
            except _ConfigIsUsed:
                return _NO_OUTPUT
            if output is None:
                self._refuse(f"an approval within {tool.name!r}", "give it no run_config= and no timeout")
            return result

        async def keep() -> ToolResult:
            return tools.result_of(tool, ctx, output, Usage())

        call = _call_of(ctx)
        step = self._run.step_of(call)
        if step not in self._nested:
            result = await self._run.tool(call, probe)
            if result.native:  # the probe was the whole run
                return tools.output_of(tool, ctx, result)
            self._nested[step] = Steps(self._run.nested(call), self._given, self._stream, self._origins)
            self._nested[step]._enter_by_handoff()
        output = await tools.invoke(tool, ctx, arguments, run_config=self._nested[step].config)
        is_interrupted = output is None
        return None if is_interrupted else tools.output_of(tool, ctx, await self._run.tool(call, keep))

    def _enter_by_handoff(self) -> None:
        """Answer the run's first request with a handoff to the agent's copy, and leave that out of the input.

        `as_tool` has no way to replace its agent. If the SDK ignored the handoff that we add to its list, the
        call would fail before any effect.
        """
        config = self.config
        usual = vars(self.config).copy()
        seen: list[Any] = []  # the agent that the SDK runs

        async def hand_off(model: Any, request: dict[str, Any]) -> Any:
            vars(config).update(usual)
            entry = handoff(await self.copy_of(seen[0]), input_filter=lambda data: data.clone(new_items=()))
            entry.tool_name = _ENTER["name"]
            request["handoffs"].append(entry)
            return ModelResponse([ResponseFunctionToolCall.model_validate(_ENTER)], Usage(), None)

        def see_agent(data: Any) -> Any:
            seen.append(data.agent)
            return data.model_data

        config.model = models.ModelProxy(_Unused(), hand_off)
        config.call_model_input_filter = see_agent

    # ---- handoffs

    async def _handoff(self, given: Any) -> Any:
        if isinstance(given, Agent):
            given = handoff(given)
        target = given._agent_ref and given._agent_ref()
        if target is None:
            self._refuse(f"the handoff {given.tool_name!r}", "make it with agents.handoff()")
        own_target = await self.copy_of(target)
        own = handoff(own_target)

        async def invoke(ctx: Any, arguments: str) -> Any:
            async def call() -> ToolResult:
                if await given.on_invoke_handoff(ctx, arguments) is not target:
                    self._refuse(f"the handoff {given.tool_name!r}", "give it one agent with a unique name")
                return _NO_OUTPUT

            await self._run.tool(next(each for each in self._calls if each.tool == own.tool_name), call)
            return own_target

        vars(own).update((name, value) for name, value in vars(given).items() if not name.startswith("_"))
        own.on_invoke_handoff = invoke
        return own


class _Unused(Model):
    """Has the defaults of a model that gets no request."""

    get_response = None
    stream_response = None


def _call_of(ctx: Any) -> ToolCall:
    return ToolCall(ctx.tool_call.name, ctx.tool_call_id, "")
