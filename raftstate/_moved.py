"""Keeps the import paths of earlier releases working. Programs import them, and users' pickles name them.

An old path gives the same module object as the new one, so setting a constant through it has its effect.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_TABLE = """
    calls                                  protocol
    calls.compare                          protocol.compare
    calls.escapes                          protocol.escapes
    calls.limits                           protocol.limits
    calls.operations                       protocol.operations
    calls.requests                         protocol.requests
    calls.results                          protocol.results
    calls.sealed                           protocol.sealed
    calls.types                            protocol.types
    client.compare                         protocol.compare
    client.jobs.context                    models.queue.typed.context
    client.jobs.decorator                  models.queue.typed.decorator
    client.jobs.sync                       models.queue.typed.sync
    client.operations                      protocol.operations
    client.requests                        protocol.requests
    client.types                           protocol.types
    client.election                        client.coordination.election
    client.lease                           client.coordination.lease
    client.lock                            client.coordination.lock
    client.mirror                          client.watch.mirror
    client.sync_watch                      client.watch.sync
    client.watch_inbox                     client.watch.inbox
    connecting                             _connect
    integrations.langgraph_cache           integrations.langgraph.cache
    integrations.langgraph_copying         integrations.langgraph.copying
    integrations.langgraph_store           integrations.langgraph.store
    integrations.pydantic_ai_conversations integrations.pydantic_ai.conversations
    integrations.pydantic_ai_events        integrations.pydantic_ai.events
    models.agent_drawing                   models.agent.drawing
    models.agent_rows                      models.agent.rows
    models.agent_stats                     models.agent.stats
    models.answers                         models.conversation.answers
    models.autosave                        models.workflow.autosave
    models.checkpoints                     models.workflow.checkpoints
    models.context                         models.conversation.context
    models.conversation_details            models.conversation.details
    models.conversation_lists              models.conversation.lists
    models.conversation_notes              models.conversation.notes
    models.differences                     models.codec.diff
    models.events                          models.workflow.events
    models.file_objects                    models.files.objects
    models.following                       models.base.follow
    models.job                             models.queue.job
    models.job_following                   models.queue.follow
    models.job_log                         models.queue.stored.log
    models.maintenance.encrypt_rows        models.things.encrypt_rows
    models.maintenance.forget_plain        models.things.forget_plain
    models.maintenance.upkeep              models.things.upkeep
    models.memory_index                    models.memory.index
    models.messages                        models.conversation.messages
    models.queue.limits                    models.queue.stored.limits
    models.queue.log                       models.queue.stored.log
    models.queue.record                    models.queue.stored.record
    models.queue.run.journal.pacer         models.queue.run.journal.settling
    models.queue.waits                     models.queue.run
    models.queue.waits.escaping            models.queue.run.escaping
    models.queue.waits.record              models.queue.stored.wait_record
    models.queue.waits.timeline            models.queue.timeline.events
    models.queue.worker.pace               models.queue.worker.store_speed
    models.remembered                      models.memory.item
    models.reports                         models.workflow.reports
    models.rows                            models.workflow.rows
    models.run                             models.workflow.run
    models.session_contents                models.web_session.contents
    models.steps                           models.workflow.steps
    models.sync_agent                      models.agent.sync
    models.sync_conversation               models.conversation.sync
    models.sync_memory                     models.memory.sync
    models.sync_queue                      models.queue.sync
    models.sync_workflow                   models.workflow.sync
    models.worker                          models.queue.worker
"""
MOVED = {f"raftstate.{old}": f"raftstate.{new}" for old, new in map(str.split, _TABLE.strip().splitlines())}


class _Finder:
    """Finds and loads the old paths."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = importlib.import_module(MOVED[spec.name])
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: Any) -> None:
        module.__spec__ = module.__spec__.loader_state  # Python has just given it the old path's


# First in the list: otherwise Python would load the modules of a moved package a second time.
sys.meta_path.insert(0, _Finder())
