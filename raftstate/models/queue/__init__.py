"""Jobs: queues, workers, retries and schedules."""

from raftstate.models.queue.queue import AsyncQueue
from raftstate.models.queue.stats import QueueStats

__all__ = ["AsyncQueue", "QueueStats"]
