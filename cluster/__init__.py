"""Clusters for experiments: start, kill, cut off and heal nodes, as local processes or in containers.

    interface       what can be done to a cluster, whatever it runs on
    local           node processes on this machine, with a proxy on each way from one node to another
    toxiproxy       finds a Toxiproxy server, or starts ours
    proxy_server    ours: the part of Toxiproxy that is needed here
    power, shifted  a disk whose power can be cut, and a node whose time of day can jump
    disks           makes the disk of a running node slow, hung or cold
    docker          nodes in containers, by docker compose
    image           makes the image that they run
    exercise        what `make docker` does: faults under load, and a look at what was acknowledged
    day_two         its second part: runs the manual's commands for backup, replacement and restore
    load, reach     the writes for both parts, and the check of the ports for metrics and streams
    keeper          holds a cluster in the background for `python -m cluster up`

People use `python -m cluster`; the chaos suite uses the classes.
"""

from __future__ import annotations

import importlib.util

if importlib.util.find_spec("toxiproxy") is None:
    raise SystemExit("this needs packages that only development has: run `make setup PART=tour` first")
