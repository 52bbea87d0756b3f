# The names that this package offers. `lazy_loader` reads this file when the package is imported.

from .cache import RaftCache as RaftCache
from .copying import copy_threads as copy_threads
from .jobs.running import run_graph as run_graph
from .saver import AsyncRaftSaver as AsyncRaftSaver
from .saver import RaftSaver as RaftSaver
from .store import RaftStore as RaftStore
