"""All calls of the frameworks' stores. A framework is imported only when its subject is opened."""

from __future__ import annotations

import asyncio
import importlib
from typing import Annotated, Any, TypedDict

import pytest

from tests.system.owners.subject import SECRET, Call, Opened, Subject, calls, calls_with_owner

KEY = {"project_key": "desk", "session_id": SECRET}
SUBAGENT = KEY | {"subpath": "helper"}
ENTRY = {"type": "user", "uuid": "1", "message": {"role": "user", "content": SECRET}}


def _integration(name: str, framework: str | None = None) -> Any:
    pytest.importorskip(framework or name)
    return importlib.import_module(f"raftstate.integrations.{name}")


def _save(o: Opened) -> Any:
    from pydantic_ai import Agent
    from pydantic_ai.models.test import TestModel

    return o.it.save(asyncio.run(Agent(TestModel()).run(SECRET, conversation_id=SECRET)))


def _record(o: Opened) -> Any:
    return o.call(lambda _: type(o.it)(o.store._async).read_record(SECRET))


def _graph(o: Opened) -> Any:
    from langgraph.channels.transcript import TranscriptChannel
    from langgraph.graph import START, StateGraph

    state = TypedDict("state", {"said": Annotated[list[Any], TranscriptChannel]})  # noqa: UP013 (a local name)
    inner = StateGraph(state).add_node("n", lambda _: {}).add_edge(START, "n").compile(checkpointer=True)
    return StateGraph(state).add_node("inner", inner).add_edge(START, "inner").compile(checkpointer=o.it)


def _config(o: Opened, **names: str) -> Any:
    return {"configurable": {"thread_id": SECRET, "owner": o.owner, **names}}


def _newest(o: Opened) -> Any:
    return o.it.get_tuple({"configurable": {"thread_id": SECRET}})


def _at_newest(o: Opened) -> Any:
    return _config(o, checkpoint_ns="", checkpoint_id=_newest(o).checkpoint["id"])


def _both(name: str, call: Any) -> dict[str, Call]:
    """Return a call of a saver, and its async twin."""
    return {each: lambda o, each=each: call(getattr(o.it, each.split()[0]), o) for each in (name, f"a{name}")}


FRAMEWORKS = {
    "openai": Subject(
        lambda store, owner: _integration("openai_agents", "agents").RaftSession("7", store, owner=owner),
        3 * (lambda o: o.it.add_items([{"content": SECRET}]),),
        calls("get_items pop_item clear_session")
        | calls("add_items", [{}])
        | calls("_get_compaction_snapshot _read_compaction_items", 5)
        | calls("_atomic_replace_items", []),
        needs_keys=True,
    ),
    "claude": Subject(
        lambda store, owner: _integration("claude_agent_sdk").RaftSessionStore(store._async, owner=owner),
        (lambda o: o.it.append(KEY, [ENTRY]), lambda o: o.it.append(SUBAGENT, [ENTRY])),
        calls("load list_subkeys delete", KEY)
        | calls("append", KEY, [{"type": "user"}])
        | {
            "append again": lambda o: o.it.append(KEY, [ENTRY]),
            "append a subagent": lambda o: o.it.append(KEY | {"subpath": "new"}, [ENTRY]),
            "load a subagent": lambda o: o.it.load(SUBAGENT),
            "delete a subagent": lambda o: o.it.delete(SUBAGENT),
        },
        calls("list_sessions list_session_summaries", "desk"),
        needs_keys=True,
    ),
    "pydantic": Subject(
        lambda store, owner: _integration("pydantic_ai").RaftConversationStore(store._async, owner=owner),
        (_save,),
        calls("load load_entries read_record delete fork", SECRET)
        | calls("update", SECRET, title="new")
        | calls("move", SECRET, scope="other", source_scope=None)
        | {
            "save": _save,
            "branch": lambda o: o.it.branch(SECRET, at=1, expected_revision=_record(o).revision),
            "read_entry": lambda o: o.it.read_entry(_record(o).head_id),
            "read_history": lambda o: o.it.read_history(_record(o).head_id),
            "delete_record": lambda o: o.it.delete_record(SECRET, expected_revision=_record(o).revision),
            "write_details": lambda o: o.it.write_details(SECRET, {}, expected_revision=_record(o).revision),
            "write_record": lambda o: o.it.write_record(_record(o), expected_revision=_record(o).revision),
        },
        calls("list_conversations read_records"),
        needs_keys=True,
    ),
    "langgraph": Subject(
        lambda store, _: _integration("langgraph", "langgraph.graph").RaftSaver(store),
        (lambda o: _graph(o).invoke({"said": [SECRET]}, _config(o)),),
        _both("get", lambda get, o: get(_config(o)))
        | _both("get_tuple", lambda get, o: get(_config(o)))
        | _both("get_tuple by id", lambda get, o: get(_at_newest(o)))
        | _both("get_tuple of a subgraph", lambda get, o: get(_config(o, checkpoint_ns="inner")))
        | _both("list", lambda list, o: list(_config(o)))
        | _both("list by id", lambda list, o: list(_at_newest(o)))
        | _both("list with a filter", lambda list, o: list(_config(o), filter={"step": 99}))
        | _both("get_delta_channel_history", lambda get, o: get(config=_at_newest(o), channels=["said"]))
        | _both(
            "get_transcript",
            lambda get, o: get(config=_config(o), ref=_newest(o).checkpoint["channel_values"]["said"]),
        )
        | _both("put", lambda put, o: put(_at_newest(o), _newest(o).checkpoint | {"id": "f"}, {}, {}))
        | _both("put again", lambda put, o: put(_config(o), _newest(o).checkpoint, _newest(o).metadata, {}))
        | _both("put_writes", lambda put, o: put(_at_newest(o), [("said", "hi")], "task"))
        | {
            "get_tuple for a stream": lambda o: next(
                _graph(o).stream(None, _config(o), stream_mode="values")
            ),
            "get_tuple for a state": lambda o: _graph(o).get_state(_config(o)),
            "list for a history": lambda o: _graph(o).get_state_history(_config(o)),
        },
        calls_with_owner("threads athreads"),
        # These take no config, so they can't name an owner.
        exempt="copy_thread acopy_thread delete_thread adelete_thread delete_for_runs adelete_for_runs prune"
        " aprune close aclose setup from_conn_string get_next_version with_allowlist",
        needs_keys=True,
    ),
}
