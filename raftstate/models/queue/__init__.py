"""Jobs: queues, workers, retries and schedules."""

from raftstate.models.queue.queue import AsyncQueue, QueueStats

__all__ = ["AsyncQueue", "QueueStats"]
