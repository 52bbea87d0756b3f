"""Warnings about cron expressions that may not mean what they seem to."""

from __future__ import annotations

import pytest

from raftstate import Client
from raftstate.models.queue.stored.cron import doubt_about


@pytest.mark.parametrize(
    ("cron", "step", "period"),
    [
        ("*/90 * * * *", "*/90", "hour"),
        ("5/7 * * * *", "5/7", "hour"),
        ("0-59/90 * * * *", "0-59/90", "hour"),
        ("0 1,*/36 * * *", "*/36", "day"),
        ("0 9 */28 * *", "*/28", "month"),
        ("0 9 */2 * *", "*/2", "month"),
        ("0 9 1 jan/5 *", "jan/5", "year"),
        ("0 9 * * */14", "*/14", "week"),
        ("*/45 * * * * *", "*/45", "minute"),
    ],
)
def test_a_step_that_does_not_fit_its_field_is_named(cron: str, step: str, period: str) -> None:
    expected = f"has the step {step}, which does not fit its field: it begins anew each {period},"
    assert expected in doubt_about(cron, "UTC", 0)


@pytest.mark.parametrize(
    "cron",
    ["*/15 */6 */1 */3 *", "5/20 9-17/2 1-31/2 * mon-fri/2", "*/60 0-23/24 L * *", "0 0 * * 1#2", "@daily"],
)
def test_steps_that_fit_get_no_warning(cron: str) -> None:
    assert doubt_about(cron, "UTC", 0) is None


def test_the_warning_has_the_true_times_and_the_schedule_is_added(
    store: Client, caplog: pytest.LogCaptureFixture
) -> None:
    times = "1970-01-01 01:00:00+00:00, 1970-01-01 02:00:00+00:00, 1970-01-01 03:00:00+00:00 (UTC)"
    assert doubt_about("*/90 * * * *", "UTC", 0).endswith(f"Its next times are {times}")
    assert store.queue("q").add(id="s", cron="*/90 * * * *").status == "scheduled"
    assert "cron '*/90 * * * *' has the step */90" in caplog.text
