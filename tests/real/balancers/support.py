"""Starts nodes that clients can reach only through a real load balancer."""

from contextlib import closing, contextmanager

import pytest

from cluster.balancer import find_program
from cluster.local import LocalServices
from raftstate import FailedPreconditionError


def need(kind):
    try:
        find_program(kind)
    except FailedPreconditionError as error:
        pytest.skip(str(error))


@contextmanager
def behind(kind, folder, *, tuned=True):
    need(kind)
    with closing(LocalServices(folder / "nodes", behind=kind, tuned=tuned)) as cluster:
        cluster.start()
        yield cluster
