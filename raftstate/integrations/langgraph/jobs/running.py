"""Makes a run of a graph the calls of a job:

    graph begin                 names the thread, and notes where it stands
    graph 1                     runs the graph until it ends, or its nodes wait at interrupts
    graph 1: refund 5c1e…       the question of one interrupt: its node and its id
    graph 2                     gives the answers to the graph, and runs it on
    graph end                   deletes a thread that was only this run's

A graph's turn is all that one input causes in its thread. A step's result and the thread's checkpoints are
stored in different commits, so each attempt of a step first looks how far earlier ones have come:

- The metadata of the turn's checkpoints has its mark. If there is one, the thread has the input.
- LangGraph stores the answers that a task has taken. If a task got one twice, its next `interrupt` would
  return it. So an answer is given only while the task has as many as it had when it asked.
"""

from __future__ import annotations

from contextlib import AsyncExitStack, aclosing
from functools import partial
from itertools import count
from typing import Any, NoReturn

import msgspec
from langchain_core.callbacks import BaseCallbackHandler
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.serde.types import INTERRUPT, RESUME
from langgraph.errors import GraphInterrupt
from langgraph.types import Command
from pydantic_core import to_json

from raftstate.errors import FailedPreconditionError, InvalidArgumentError
from raftstate.integrations._shared.agents.run import ask_all, shown
from raftstate.integrations.langgraph.saver import AsyncRaftSaver
from raftstate.integrations.langgraph.threads import Threads
from raftstate.models.base.steps.running import OpenStep, RunningSteps, open_steps, step_key
from raftstate.models.base.ttl import Keep, keep_ms_of
from raftstate.models.interface.running_job import RunningJob, misuse
from raftstate.models.interface.schema_topics import topic_with_schema
from raftstate.models.queue.definition import Topic
from raftstate.models.queue.run.calls import NO_DEFAULT, Time
from raftstate.models.queue.stream.tokens import Tokens
from raftstate.models.queue.typed.context import AsyncJobContext

_BREAKPOINTS = "run_graph can't wait at interrupt_before or interrupt_after; call interrupt() in a node"
_MARK = "raftstate_turn"
_SCHEMA = "response_schema"
_RESULT_BYTES_MAX = 500_000
"""A step stores a result up to this size, so that it outlasts its thread. Larger ones are read from there."""


async def run_graph(
    job: AsyncJobContext,
    graph: Any,
    input: Any,
    config: Any = None,
    *,
    context: Any = None,
    name: str = "graph",
    answer_type: object = None,
    answer_timeout: Time | None = None,
    default_answer: object = NO_DEFAULT,
    keep: Keep = 365 * 86_400,
) -> Any:
    """Run a graph to its end in a job, and return what `graph.ainvoke` returns.

    Each `interrupt` is a question of the job with its own topic, also in parallel nodes and subgraphs. So a
    second click answers no other question. An answer must fit the interrupt's `response_schema`, or else
    `answer_type`. The web UI shows no dialogue for a graph.

    The text of chat models goes to the job's stream, with a source for each run of a node. A kill can cut off
    the last tokens, and a node's `retry_policy` adds the new text to the old. So take the final text from the
    result. That is read from the checkpoint: it has no `UntrackedValue`, and a tuple comes back as a list.

    After a crash or an error, the graph goes on from its last checkpoint. The running siblings of a failed
    node run again, and the `recursion_limit` starts over. `retry(from_step="graph begin")` runs the graph
    anew. A retry from a later step doesn't turn it back.

    The graph runs with `durability="sync"`. LangGraph 1.3 then fails in a subgraph with `checkpointer=False`,
    so remove that argument.

    Args:
        job: the job's context. Its `with_options` apply to each stretch of the graph between two waits.
        graph: a compiled graph or an entrypoint, without static breakpoints. If it has no checkpointer, its
            checkpoints go to the job's store. If it has one, that one's `keep` and limit for outages apply.
        input: as for `ainvoke`, but no `Command`. The thread gets it once.
        config: as for `ainvoke`, but no `checkpoint_id`. Without a `thread_id`, the run has a private thread,
            which is deleted at the end. In a `RaftSaver` with keys, a new thread gets the job's owner.
        context: as for `ainvoke`.
        name: begins the names of its calls. A job that runs several graphs gives each run its own.
        answer_type: the type of the answers to interrupts without a `response_schema`, as for `Topic`. None:
            `bool`, for which the web UI shows Yes and No.
        answer_timeout: how long to wait for each answer, as for `sleep`; None: for ever.
        default_answer: what `interrupt` returns after the timeout.
        keep: how long a private thread in the job's store lives after its last write, if the graph never ends
            or its result is over 500 kB. It must be longer than any wait.

    Raises:
        WaitTimeoutError: no answer came in time, and there is no `default_answer`.
        FailedPreconditionError: the thread is gone, or another run has gone on with it. Or a retry has
            changed an answer that the graph had taken.
    """
    if not isinstance(job, AsyncJobContext) or not hasattr(graph, "get_subgraphs"):
        raise InvalidArgumentError("run_graph takes an AsyncJobContext, and then what compile() returns")
    # LangGraph keeps no record by which a second attempt could tell whether these have taken effect.
    if isinstance(input, Command) or "checkpoint_id" in (config or {}).get("configurable", ()):
        raise misuse(job, "run_graph takes no Command and no checkpoint_id; give it a plain input", "input")
    for each in (graph, *dict(graph.get_subgraphs(recurse=True)).values()):
        if getattr(each, "interrupt_before_nodes", ()) or getattr(each, "interrupt_after_nodes", ()):
            raise misuse(job, _BREAKPOINTS, "graph")

    async def ask(step: str, asked: Question) -> None:
        # The id differs from run to run, so a late answer can't reach a question after `again` or a retry.
        topic = asked.topic(f"{step}: {asked.node} {asked.id[:12]}", answer_type)
        receive = partial(job.receive, topic, timeout=answer_timeout, default=default_answer)
        turn.answers[asked.key] = await receive(question=asked.shown)

    turn = Turn(job, graph.with_config(config), name, context, keep)
    stop = await turn.begin()
    for step in (f"{name} {number}" for number in count(1)):
        stop = await job.step(step, turn.advance, step, stop, input)
        if not stop.questions:
            break
        if stop.shares_task:  # outside the step, so that further tries repeat no tool
            turn.refuse("a tool has interrupted beside others; give each call a task of its own, with Send")
        await ask_all([partial(ask, step, each) for each in stop.questions])
    return await turn.end(stop)


class Question(msgspec.Struct, frozen=True):
    """An interrupt that waits.

    Attributes:
        id: LangGraph's. Some versions give the same one to all interrupts of a task.
        node: the name of its node.
        shown: its value, as plain data.
        place: names its checkpoint, which may be a subgraph's. It also has the `response_schema`, as JSON or
            "". A question that was stored without that key takes any answer by default.
        counts: for each task that waits for it, how many answers that task had taken.
    """

    id: str
    node: str
    shown: Any
    place: dict[str, str]
    counts: dict[str, int]

    def topic(self, name: str, answer_type: object) -> Topic[Any]:
        """Return the topic of its answer. Python would take the text "no" for true, so that has a type."""
        schema = self.place.get(_SCHEMA)
        if schema:
            return topic_with_schema(name, schema)
        default = Any if schema is None else bool
        return Topic(name, default if answer_type is None else answer_type)

    @property
    def key(self) -> str:
        """Identifies the question. It stays the same if LangGraph asks again."""
        return f"{self.id} {sorted(self.counts.items())}"


class Stop(msgspec.Struct, frozen=True):
    """Where a step has left the thread.

    `result`: in the form of the saver's serializer, if it is small. `shares_task`: see `_Tools`.
    """

    checkpoint: str | None
    questions: tuple[Question, ...] = ()
    has_ended: bool = False
    result: tuple[str, bytes] | None = None
    shares_task: bool = False


class _Tools(BaseCallbackHandler):
    """Notices a tool that interrupts while it shares its task with parallel ones, as in a plain `ToolNode`.

    LangGraph would repeat them all, and give the answer to the one that asks first.
    """

    run_inline = True

    def __init__(self) -> None:
        self._open: dict[Any, set[Any]] = {}
        """Each caller's tools that have not ended. In threads, one may interrupt before the next begins."""
        self.crowded: set[Any] = set()
        self.interrupted: set[Any] = set()

    def on_tool_start(self, *_: Any, **call: Any) -> None:
        siblings = self._open.setdefault(call["parent_run_id"], set())
        siblings.add(call["run_id"])
        if len(siblings) > 1:
            self.crowded.add(call["parent_run_id"])

    def on_tool_end(self, output: Any, **call: Any) -> None:
        self._open[call["parent_run_id"]].discard(call["run_id"])

    def on_tool_error(self, error: BaseException, **call: Any) -> None:
        if isinstance(error, GraphInterrupt):
            self.interrupted.add(call["parent_run_id"])
        else:
            self.on_tool_end(error, **call)


class _Nodes(RunningSteps):
    """Hides the step's idempotency key. With one key for all nodes, a service would skip their requests."""

    def __init__(self) -> None:
        self.dropped_by = {}

    @property
    def identity(self) -> NoReturn:  # type: ignore[override]
        raise FailedPreconditionError(
            "a node of a graph is no step, so it has no idempotency key; use the id of its tool call, or"
            ' config["metadata"]["langgraph_checkpoint_ns"]'
        )


class Turn:
    """One call of `run_graph`, which describes the arguments. Call `begin` first."""

    def __init__(self, job: AsyncJobContext, graph: Any, name: str, context: Any, keep: Keep) -> None:
        self._job = job
        self._name = name
        self._context = context
        self._saver = graph.checkpointer
        self._running = RunningJob(job)
        self._names = dict(graph.config.get("configurable", {}), checkpoint_ns="")
        if not isinstance(self._saver, BaseCheckpointSaver):
            store: Any = self._running.outage_proof(job.store)
            is_private = self._names.get("thread_id") is None
            self._saver = AsyncRaftSaver(job.store)
            self._saver._threads = Threads(store, keep_ms_of(keep) if is_private else None)
        if isinstance(self._saver, AsyncRaftSaver) and job.owner is not None:
            self._names.setdefault("owner", job.owner)
        self._tools = _Tools()
        self._graph = graph.copy({"checkpointer": self._saver}).with_config(callbacks=[self._tools])
        self.answers: dict[str, Any] = {}
        """The answers so far, by the keys of their questions."""

    def _config(self, **names: str | None) -> Any:
        return {"configurable": self._names | names}

    async def begin(self) -> Stop:
        """Choose the thread and the mark in a step, and return where the thread stood then."""

        async def choose() -> tuple[str, str, str | None]:
            mark = step_key()
            given = self._names.get("thread_id")
            thread = f"job {mark}" if given is None else str(given)
            head = await self._saver.aget_tuple(self._config(thread_id=thread))
            return thread, mark, head and head.checkpoint["id"]

        self._names["thread_id"], self._mark, head = await self._job.step(f"{self._name} begin", choose)
        self._graph = self._graph.with_config(metadata={_MARK: self._mark})
        return Stop(head)

    async def advance(self, step: str, last: Stop, input: Any) -> Stop:
        """Run the graph until it ends or needs new answers. This is the function of a step."""
        newest, may_run = await self._newest(last)
        unused = dict(self.answers)
        if not last.questions and newest in (None, last.checkpoint):
            given = input
            may_run = True
        else:
            given = await self._resume(step, last.questions, unused)
        questions = await self._run(given) if may_run else ()
        # If a node fails between two interrupts, LangGraph forgets its later answers, and asks again.
        while any(each.key in unused for each in questions):
            questions = await self._run(Command(resume=_take(questions, unused)))
        newest, _ = await self._newest(last)
        if questions:
            return Stop(newest, questions, shares_task=bool(self._tools.crowded & self._tools.interrupted))
        state = await self._state(newest)
        if state.next and not may_run:
            self.refuse("another run has gone on with its thread")
        result = self._saver.serde.dumps_typed(self._output(state))
        is_small = len(result[1]) <= _RESULT_BYTES_MAX
        return Stop(newest, has_ended=not state.next, result=result if is_small else None)

    async def end(self, stop: Stop) -> Any:
        """Return the graph's result. Delete a private thread unless the result is only there."""
        if not stop.has_ended:  # a node has called a graph that we could not see
            raise misuse(self._job, _BREAKPOINTS, "graph")
        if stop.result is None:
            return self._output(await self._state(stop.checkpoint))
        if self._names["thread_id"] == f"job {self._mark}":
            await self._job.step(f"{self._name} end", self._saver.adelete_thread, self._names["thread_id"])
        return self._saver.serde.loads_typed(stop.result)

    async def _newest(self, last: Stop) -> tuple[str | None, bool]:
        """Return the checkpoint at which this turn stands, and whether that is the thread's newest."""
        if (head := await self._saver.aget_tuple(self._config())) is None:
            return None, False
        if head.checkpoint["id"] == last.checkpoint or head.metadata.get(_MARK) == self._mark:
            return head.checkpoint["id"], True
        own = [each async for each in self._saver.alist(self._config(), filter={_MARK: self._mark}, limit=1)]
        return own[0].checkpoint["id"] if own else None, False

    async def _state(self, checkpoint: str | None) -> Any:
        state = checkpoint and await self._graph.aget_state(self._config(checkpoint_id=checkpoint))
        if not state or state.created_at is None:
            self.refuse("its checkpoints were deleted, or have outlived `keep`")
        return state

    def _output(self, state: Any) -> Any:
        keys = self._graph.output_channels
        values = state.values
        return values if isinstance(keys, str) else {key: values[key] for key in keys if key in values}

    def refuse(self, cause: str) -> NoReturn:
        """Fail the try, and say how to go on."""
        advice = f"To run the graph anew, retry the job with from_step='{self._name} begin'"
        raise FailedPreconditionError(f"the graph of {self._running.what} can't go on: {cause}. {advice}")

    async def _resume(self, step: str, questions: tuple[Question, ...], unused: dict[str, Any]) -> Any:
        """Return the input with the answers that no earlier attempt has given; None: there are none."""
        due = []
        was_dropped = self._running.was_dropped(step)
        for question in questions:
            taken = _taken(await self._saver.aget_tuple(self._config(**question.place)))
            # The answer that each task has taken since it asked, if any.
            since = [it for task, at in question.counts.items() for it in taken.get(task, ())[at : at + 1]]
            if was_dropped and any(each != unused[question.key] for each in since):
                self.refuse("it has taken another answer before the retry")
            if question.counts == {task: len(taken.get(task, ())) for task in question.counts}:
                due.append(question)
        return Command(resume=_take(due, unused)) if due else None

    async def _run(self, given: Any) -> tuple[Question, ...]:
        """Run the graph once, pass its models' text on, and return the interrupts at which it waits."""
        asked: dict[str, tuple[str, str, Any]] = {}
        texts: dict[str, Tokens] = {}
        options = {"stream_mode": ["messages", "tasks"], "subgraphs": True, "durability": "sync"}

        async def stream_text(message: Any, metadata: dict[str, Any]) -> None:
            if "ls_model_type" not in metadata or not message.text:
                return  # it is no text of a model
            # Each task is a source, so a node that runs again resets only its own text.
            task = metadata["langgraph_checkpoint_ns"].rpartition(":")[2]
            if task not in texts:
                source = f"{self._name}: {metadata['langgraph_node']} {task}"
                texts[task] = self._running.tokens(source)
                await texts[task].begin()
                stack.push_async_callback(texts[task].abandon)
            await texts[task].add(str(message.text))

        async with AsyncExitStack() as stack:
            stack.callback(open_steps.reset, open_steps.set((*open_steps.get(), OpenStep(_Nodes(), ""))))
            parts = self._graph.astream(given, self._config(), context=self._context, **options)
            async for namespace, mode, part in await stack.enter_async_context(aclosing(parts)):
                if mode == "tasks" and "result" in part:
                    if part["id"] in texts:
                        await texts.pop(part["id"]).finish()
                    for each in part["interrupts"]:  # a subgraph tells it first, and then its parents do
                        asked.setdefault(each["id"], ("|".join(namespace), part["name"], each))
                elif mode == "messages":
                    await stream_text(*part)
        return tuple([await self._question(*each) for each in asked.values()])

    async def _question(self, namespace: str, node: str, asked: dict[str, Any]) -> Question:
        saved = await self._saver.aget_tuple(self._config(checkpoint_ns=namespace))
        place = {"checkpoint_ns": namespace, "checkpoint_id": saved.checkpoint["id"]}
        taken = _taken(saved)
        counts = {
            task: len(taken.get(task, ()))
            for task, channel, interrupts in saved.pending_writes
            if channel == INTERRUPT and any(each.id == asked["id"] for each in interrupts)
        }
        text = to_json(node if asked["value"] is None else asked["value"], fallback=str, bytes_mode="base64")
        schema = asked.get(_SCHEMA)
        place[_SCHEMA] = "" if schema is None else to_json(schema).decode()
        return Question(asked["id"], node, shown(text.decode()), place, counts)


def _taken(saved: Any) -> dict[str, Any]:
    """Return the answers that each task has taken after a checkpoint."""
    writes = saved.pending_writes if saved else ()
    return {task: value for task, channel, value in writes if channel == RESUME}


def _take(questions: Any, unused: dict[str, Any]) -> dict[str, Any]:
    """Remove the answers to these questions from `unused`, and return them by the ids of their interrupts."""
    return {each.id: unused.pop(each.key) for each in questions if each.key in unused}
