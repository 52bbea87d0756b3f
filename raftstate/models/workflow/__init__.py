"""Workflows: checkpoints, steps that run once, and events."""

from raftstate.models.workflow.workflow import AsyncWorkflow, Merged, Restored

__all__ = ["AsyncWorkflow", "Merged", "Restored"]
