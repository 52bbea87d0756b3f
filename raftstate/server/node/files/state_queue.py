"""A queue that runs all operations on a node's state one after another.

Each transaction is a job, and so are the first and the last step of a checkpoint, and the switch to another
state. A job is done before the next one begins. It runs on the event loop, and may end on a thread.

Only one thing runs in parallel to the jobs: a checkpoint's sync, because it waits for the disk. A switch to
another state waits for it (`Checkpoints.end`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TypeVar

from raftstate.server.node.environment import Thread

T = TypeVar("T")

Job = Callable[[], None]


class StateQueue:
    """The jobs of one node. Use it on the event loop.

    Args:
        thread: for jobs that would block the event loop.
    """

    def __init__(self, thread: Thread) -> None:
        self._thread = thread
        self._jobs: deque[Job] = deque()
        self._is_running = False
        self.is_on_thread = False
        """Whether a job is on the thread. Nobody else may use the machine meanwhile."""
        self.is_closed = False

    def put(self, job: Job) -> None:
        """Run a job after all earlier ones: at once if there are none. After `close`, this does nothing."""
        if not self.is_closed:
            self._jobs.append(job)
            self._run()

    def put_end(self, job: Job) -> None:
        """Run the last step of earlier work. It goes ahead of waiting jobs, and runs even after `close`."""
        self._jobs.appendleft(job)
        self._run()

    def end_on_thread(self, work: Callable[[], T], done: Callable[[T | BaseException], None]) -> None:
        """End the present job on the thread. `done` gets the result or error of `work` on the event loop."""
        self.is_on_thread = True

        def worked(result: T | BaseException) -> None:
            self.is_on_thread = False
            self.put_end(lambda: done(result))

        self._thread.run(work, worked)

    def _run(self) -> None:
        if self._is_running:
            return
        self._is_running = True
        try:
            while self._jobs and not self.is_on_thread:
                self._jobs.popleft()()
        finally:
            self._is_running = False

    def close(self) -> None:
        """Begin no more jobs."""
        self.is_closed = True
        self._jobs.clear()
