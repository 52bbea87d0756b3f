"""etcd's interaction format: its commands control a cluster in one process step by step, and print everything
that the nodes do.
"""

from __future__ import annotations

from tests.proofs.transcripts.interaction.environment import Environment

__all__ = ["Environment"]
