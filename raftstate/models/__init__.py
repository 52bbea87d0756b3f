"""State models built on the public client.

Workflows have checkpoints (stored as a base and deltas), steps that run only once, and events. Conversations
have messages. Events and messages are kept in logs, which store each entry once.
"""

from raftstate.models.agent.agent import AsyncAgent
from raftstate.models.agent.rows import AgentStatus, Transition
from raftstate.models.agent.stats import AgentStats, StateStats
from raftstate.models.agent.sync import Agent
from raftstate.models.base.follow import AsyncFollower, Follower, Update
from raftstate.models.base.names import names
from raftstate.models.codec.diff import Difference, Undecided
from raftstate.models.conversation.answers import Answer, AsyncAnswer
from raftstate.models.conversation.conversation import AsyncConversation
from raftstate.models.conversation.details import Details
from raftstate.models.conversation.lists import ConversationSummary, conversations
from raftstate.models.conversation.messages import Edit, Message
from raftstate.models.conversation.notes import Part, Summary
from raftstate.models.conversation.sync import Conversation
from raftstate.models.files.files import FileInfo
from raftstate.models.files.objects import AsyncFileReader, AsyncFileWriter
from raftstate.models.memory.item import AsyncRemembered, MemoryVersion
from raftstate.models.memory.memory import AsyncMemory
from raftstate.models.memory.sync import Memory, Remembered
from raftstate.models.queue.definition import Definition, Schedule, Topic
from raftstate.models.queue.follow import JobStatus
from raftstate.models.queue.job import AsyncJob
from raftstate.models.queue.limits import QueueLimits
from raftstate.models.queue.log import LogLine
from raftstate.models.queue.queue import AsyncQueue
from raftstate.models.queue.record import Attempt
from raftstate.models.queue.retry.plan import RetryPlan
from raftstate.models.queue.stats import QueueStats
from raftstate.models.queue.stream.follow import StreamEvent
from raftstate.models.queue.sync import Job, Queue, Worker
from raftstate.models.queue.waits.record import JobLink, RunningStep, Wait
from raftstate.models.queue.waits.timeline import JobEvent
from raftstate.models.queue.worker import AsyncWorker
from raftstate.models.web_session.web_session import AsyncWebSession, WebSession
from raftstate.models.workflow.checkpoints import Checkpoint
from raftstate.models.workflow.events import AsyncEvents, Event, Events, NewEvent
from raftstate.models.workflow.lists import WorkflowSummary
from raftstate.models.workflow.reports import Report
from raftstate.models.workflow.rows import Damaged
from raftstate.models.workflow.run import AsyncWorkflowRun
from raftstate.models.workflow.runs import Run
from raftstate.models.workflow.steps import FailedAttempt, Step
from raftstate.models.workflow.sync import Workflow, WorkflowRun
from raftstate.models.workflow.workflow import AsyncWorkflow, Merged, Restored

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
    "Attempt",
    "Checkpoint",
    "Conversation",
    "ConversationSummary",
    "Damaged",
    "Definition",
    "Details",
    "Difference",
    "Edit",
    "Event",
    "Events",
    "FailedAttempt",
    "FileInfo",
    "Follower",
    "Job",
    "JobEvent",
    "JobLink",
    "JobStatus",
    "LogLine",
    "Memory",
    "MemoryVersion",
    "Merged",
    "Message",
    "NewEvent",
    "Part",
    "Queue",
    "QueueLimits",
    "QueueStats",
    "Remembered",
    "Report",
    "Restored",
    "RetryPlan",
    "Run",
    "RunningStep",
    "Schedule",
    "StateStats",
    "Step",
    "StreamEvent",
    "Summary",
    "Topic",
    "Transition",
    "Undecided",
    "Update",
    "Wait",
    "WebSession",
    "Worker",
    "Workflow",
    "WorkflowRun",
    "WorkflowSummary",
    "conversations",
    "names",
]
