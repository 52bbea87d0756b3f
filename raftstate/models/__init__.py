"""State models built on the public client.

Workflows have checkpoints (stored as a base and deltas), steps that run only once, and events. Conversations
have messages. Events and messages are kept in logs, which store each entry once.
"""

from raftstate.models.agent import AsyncAgent
from raftstate.models.agent_rows import AgentStatus, Transition
from raftstate.models.agent_stats import AgentStats, StateStats
from raftstate.models.answers import Answer, AsyncAnswer
from raftstate.models.checkpoints import Checkpoint
from raftstate.models.conversation import AsyncConversation
from raftstate.models.conversation_details import Details
from raftstate.models.conversation_lists import ConversationSummary, conversations
from raftstate.models.conversation_notes import Part, Summary
from raftstate.models.differences import Difference, Undecided
from raftstate.models.events import AsyncEvents, Event, Events, NewEvent
from raftstate.models.file_objects import AsyncFileReader, AsyncFileWriter
from raftstate.models.files import FileInfo
from raftstate.models.following import AsyncFollower, Follower, Update
from raftstate.models.job import AsyncJob
from raftstate.models.job_following import JobStatus
from raftstate.models.job_log import LogLine
from raftstate.models.memory import AsyncMemory
from raftstate.models.messages import Edit, Message
from raftstate.models.names import names
from raftstate.models.queue import AsyncQueue, QueueStats
from raftstate.models.remembered import AsyncRemembered, MemoryVersion
from raftstate.models.reports import Report
from raftstate.models.rows import Damaged
from raftstate.models.run import AsyncWorkflowRun
from raftstate.models.steps import Step
from raftstate.models.sync_agent import Agent
from raftstate.models.sync_conversation import Conversation
from raftstate.models.sync_memory import Memory, Remembered
from raftstate.models.sync_queue import Job, Queue, Worker
from raftstate.models.sync_workflow import Workflow, WorkflowRun
from raftstate.models.web_session import AsyncWebSession, WebSession
from raftstate.models.worker import AsyncWorker
from raftstate.models.workflow import AsyncWorkflow, Merged, Restored

__all__ = [
    "Agent",
    "AgentStats",
    "AgentStatus",
    "Answer",
    "AsyncAgent",
    "AsyncAnswer",
    "AsyncConversation",
    "AsyncEvents",
    "AsyncFileReader",
    "AsyncFileWriter",
    "AsyncFollower",
    "AsyncJob",
    "AsyncMemory",
    "AsyncQueue",
    "AsyncRemembered",
    "AsyncWebSession",
    "AsyncWorker",
    "AsyncWorkflow",
    "AsyncWorkflowRun",
    "Checkpoint",
    "Conversation",
    "ConversationSummary",
    "Damaged",
    "Details",
    "Difference",
    "Edit",
    "Event",
    "Events",
    "FileInfo",
    "Follower",
    "Job",
    "JobStatus",
    "LogLine",
    "Memory",
    "MemoryVersion",
    "Merged",
    "Message",
    "NewEvent",
    "Part",
    "Queue",
    "QueueStats",
    "Remembered",
    "Report",
    "Restored",
    "StateStats",
    "Step",
    "Summary",
    "Transition",
    "Undecided",
    "Update",
    "WebSession",
    "Worker",
    "Workflow",
    "WorkflowRun",
    "conversations",
    "names",
]
