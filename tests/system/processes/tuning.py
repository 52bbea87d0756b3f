"""Clusters with short logs or a fast scrub, and what their nodes log."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from raftstate.supervisor import SERVE_COMMAND, LocalCluster

MARGIN = 40


def with_short_logs(tmp_path: Path, command: Sequence[str] = SERVE_COMMAND) -> LocalCluster:
    cluster = LocalCluster(tmp_path / "cluster", nodes=3, port=0, command=command)
    for node in cluster.nodes:
        file = node.data / "node.toml"
        file.write_text(f"log_margin_entries = {MARGIN}\nlog_margin_bytes = 1048576\n" + file.read_text())
    return cluster


def logged(cluster: LocalCluster, name: str) -> str:
    return cluster.node(name).log.read_text("utf-8", errors="replace")


def scrub_fast(cluster: LocalCluster) -> None:
    for node in cluster.nodes:
        path = node.data / "node.toml"
        path.write_text(f"scrub_rate_bytes_per_s = {1 << 40}\n{path.read_text()}")
