"""Searches the schedules of a few real Raft cores for a violation of safety: `python -m chaos explore`.

Work is done in the order in which it arises. A *fault* may hit each piece of work. When the cluster is idle,
an *event* happens, or stalled work resumes.

      scenarios    the clusters, and their events and faults
      properties   what must hold
      node         one core with its disk
      world        a cluster's state, and the moves that change it
      walks        samples long schedules
      search       tries all short schedules
      schedule     replays, shortens and prints a schedule
      command      the command line
"""
