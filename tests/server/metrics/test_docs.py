"""The manual has each setting and metric, and the alert rules use only existing metrics."""

from __future__ import annotations

import re
from pathlib import Path

from raftstate.cli.models.queue import metrics as queue_metrics
from raftstate.config.settings import ClusterConfig, MemberConfig, NodeSettings
from raftstate.protocol.backup_note import HOURS_MAX
from raftstate.server.metrics.metric_types import Kind
from raftstate.server.metrics.metrics import METRICS

ROOT = Path(__file__).resolve().parents[3]
ALERTS = (ROOT / "docs" / "alerts.yml").read_text("utf-8")
OF_THE_PROCESS = {"process_start_time_seconds", "process_open_fds", "process_max_fds", "up"}


def test_every_setting_and_metric_has_its_row() -> None:
    settings = (ROOT / "docs/reference/settings.md").read_text("utf-8")
    for model in (NodeSettings, ClusterConfig, MemberConfig):
        for name in model.model_fields:
            assert f"| `{name}` |" in settings or name == "config_file"
    metrics = (ROOT / "docs/reference/metrics.md").read_text("utf-8")
    assert all(f"| `{metric.name}` | {metric.kind.value} |" in metrics for metric in METRICS)


def test_metric_names_follow_prometheus_conventions() -> None:
    names = [metric.name for metric in METRICS]
    assert len(names) == len(set(names))
    for metric in METRICS:
        assert re.fullmatch(r"(raftstate|grpc_server)_[a-z0-9_]+", metric.name)
        assert metric.help.endswith(".")
        # These names come from etcd, which calls some gauges "total".
        if not metric.name.startswith(("raftstate_debugging_mvcc_", "raftstate_network_snapshot_send_in")):
            assert metric.name.endswith("_total") == (metric.kind is Kind.COUNTER), metric.name
        assert metric.name.endswith("_seconds") or metric.kind is not Kind.HISTOGRAM


def test_the_metric_for_failed_backups_names_the_time_that_counts() -> None:
    [metric] = [each for each in METRICS if each.name == "raftstate_server_backups_failed"]
    assert f"in the last {HOURS_MAX} hours" in metric.help


def test_metrics_that_etcd_has_too_have_its_names() -> None:
    of_etcd = {
        "mvcc_db_open_read_transactions",
        "mvcc_db_total_size_in_bytes",
        "mvcc_db_total_size_in_use_in_bytes",
        "network_snapshot_receive_failures",
        "network_snapshot_send_failures",
        "network_snapshot_send_inflights_total",
        "server_quota_backend_bytes",
    }
    assert of_etcd <= {metric.name.removeprefix("raftstate_") for metric in METRICS}


def rules() -> dict[str, str]:
    """Return the alert rules by name."""
    found = re.split(r"\n      - alert: ", ALERTS)[1:]
    return {rule.split("\n", 1)[0]: rule for rule in found}


def test_every_alert_uses_existing_metrics_and_says_what_to_do() -> None:
    known = {metric.name for metric in METRICS} | OF_THE_PROCESS | set(queue_metrics.FIGURES)
    known |= {f"{metric.name}_bucket" for metric in METRICS if metric.kind is Kind.HISTOGRAM}
    for alert, rule in rules().items():
        expression = rule.split("expr: ", 1)[1].split("for: ", 1)[0]
        used = set(re.findall(r"\b(?:raftstate_|grpc_server_|process_)\w+|\bup\b", expression))
        assert used, alert
        assert used <= known, f"{alert}: {used - known}"
        assert re.search(r'summary: "[^"]+"', rule), alert
        assert re.search(r'action: "[^"]+\."', rule), alert
        assert re.search(r"severity: (warning|critical)}", rule), alert


def test_every_alert_has_a_test_that_fires_it_and_one_that_does_not() -> None:
    tests = (Path(__file__).parent / "alerts_test.yml").read_text("utf-8")
    for alert in rules():
        asked = re.findall(
            rf'alertname="{alert}", alertstate="firing", job="raftstate-{alert}"}}\n'
            r"        eval_time: \w+\n        exp_samples:(.*)\n",
            tests,
        )
        assert sorted(asked) == ["", " []"], alert
