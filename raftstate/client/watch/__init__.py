"""Watches, and mirrors that are built on them."""

from raftstate.client.watch.watch import AsyncWatch

__all__ = ["AsyncWatch"]
