from __future__ import annotations

import asyncio
import io
import json
import logging
import subprocess
import sys
import threading
from collections.abc import Iterable
from pathlib import Path

import pytest

import raftstate
from raftstate._util import logs
from raftstate._util.logs import Repeats, _flush, get_logger, hiding_logger
from raftstate._util.threads import OwnThread


def test_a_log_record_has_a_text_and_its_separate_values(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raftstate.test")
    get_logger("raftstate.test").info("leader", node=1, share="50%")
    [record] = caplog.records
    assert record.getMessage() == "leader node=1 share=50%"
    assert (record.event, record.values) == ("leader", {"node": 1, "share": "50%"})  # type: ignore[attr-defined]


def test_an_exception_in_one_of_the_store_s_threads_is_logged_with_its_traceback(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def fail() -> None:
        try:
            raise ValueError("why")
        except ValueError:
            get_logger("raftstate.x").exception("failed")

    thread = OwnThread("x", fail)
    thread.start()
    thread.join()
    _flush()
    assert 'raise ValueError("why")' in caplog.text


def test_a_stream_that_hangs_holds_nobody_up_and_dropped_lines_are_counted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    resumed = threading.Event()

    class Hanging(io.StringIO):
        def write(self, text: str) -> int:
            assert resumed.wait(10)
            return super().write(text)

    monkeypatch.setattr(logs, "WAITING_LINES_MAX", 2)
    stream = Hanging()
    handler = logs._ThreadedHandler(stream)
    handler.setFormatter(logging.Formatter("%(message)s%(values)s", defaults={"values": ""}))
    for lines in ("abcde", "f"):
        for line in lines:
            handler.handle(logging.makeLogRecord({"msg": line}))
        resumed.set()
        handler.flush()
    assert stream.getvalue().splitlines() == ["a", "b", "log lines dropped{'count': 3}", "f"]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("set_up", "told"),
    [
        ("", "halted why=x\n"),
        ("raftstate._util.logs.to_stderr('info')", "[info     ] serving                        node=n1\n"),
    ],
)
def test_a_program_gets_only_warnings_and_a_server_logs_everything_to_stderr(set_up: str, told: str) -> None:
    program = (
        f"import raftstate._util.logs\n{set_up}\nlog = raftstate._util.logs.get_logger('raftstate.node')\n"
        "log.info('serving', node='n1')\nlog.warning('halted', why='x')\n"
    )
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert ended.stdout == ""
    assert told in ended.stderr
    assert ("serving" in ended.stderr) == bool(set_up)


@pytest.mark.gate
def test_the_log_shows_the_names_of_nodes_in_place_of_their_ids() -> None:
    program = (
        "import raftstate._util.logs as logs\nlogs.to_stderr('info')\nlogs.name_nodes({1: 'a', 2: 'b'})\n"
        "logs.get_logger('raftstate.node').info('leader', node='a', leader=2, term=1, members=[1, 2, 3])\n"
    )
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert ended.stderr.endswith(" leader=b members=['a', 'b', 3] node=a term=1\n")


def test_the_log_forgets_the_names_of_members_that_left_long_ago(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "_names", {})
    for id in range(2, 10):
        logs.name_nodes({1: "n1", id: f"n{id}"})
    assert logs._with_node_names([1, 5, 6, 9]) == ["n1", 5, "n6", "n9"]


@pytest.mark.gate
def test_a_json_log_has_one_object_per_line_with_the_logger_and_the_values() -> None:
    program = (
        "import logging, warnings, raftstate._util.logs\n"
        "raftstate._util.logs.to_stderr('info', 'json')\n"
        "log = raftstate._util.logs.get_logger('raftstate.node')\n"
        "log.debug('unheard')\n"
        "log.info('serving', node='n1', applied=7, where={'a': object})\n"
        "try:\n    1 / 0\nexcept ZeroDivisionError:\n    log.exception('failed', logger='mine', level=3)\n"
        "logging.getLogger('asyncio').error('a task of %s was lost', 'grpc')\n"
        "logging.getLogger('grpc').info('unheard')\n"
        "warnings.warn('deprecated')\n"
    )
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    told = [json.loads(line) for line in ended.stderr.splitlines()]
    assert [list(line)[:4] for line in told] == [["timestamp", "level", "logger", "event"]] * 4
    assert [(line["level"], line["logger"], line["event"]) for line in told[:3]] == [
        ("info", "raftstate.node", "serving"),
        ("error", "raftstate.node", "failed"),
        ("error", "asyncio", "a task of grpc was lost"),
    ]
    assert (told[0]["node"], told[0]["applied"]) == ("n1", 7)
    assert told[0]["timestamp"].endswith("Z")
    assert "ZeroDivisionError" in told[1]["exception"]
    # Values named "logger" or "level" get another name, so they don't hide the record's own fields.
    assert (told[1]["logger_"], told[1]["level_"]) == ("mine", 3)
    assert (told[3]["level"], "deprecated" in told[3]["event"]) == ("warning", True)


def printed(
    moments_s: Iterable[float], message: str, level: int = logging.WARNING
) -> list[tuple[float, int]]:
    """Return when a line is printed that is logged at these moments, each time with the number of skipped
    ones. `message` gets the moment."""
    repeats, told = Repeats(), []
    for now_s in moments_s:
        values = {"msg": message.format(now_s), "levelno": level, "created": now_s}
        record = logging.makeLogRecord(values)
        if repeats.filter(record):
            told.append((now_s, getattr(record, "values", {}).get("repeated", 0)))
    return told


def test_a_warning_that_repeats_several_times_a_second_is_printed_once_a_minute() -> None:
    moments_s = [1_000 + number / 4 for number in range(500)]  # 125 seconds
    for message in ("no room", "no room: {:,} bytes are free", "no answer for {} s", "index={:010.0f}"):
        assert printed(moments_s, message) == [(1_000, 0), (1_060, 239), (1_120, 239)]


def test_every_other_line_is_printed() -> None:
    moments_s = [1_000 + number / 4 for number in range(9)]
    assert len(printed(moments_s, "users changed", logging.INFO)) == 9
    assert len(printed([1, 2, 3], "peer not reached peer={}")) == 3
    assert len(printed([10, 30, 50], "waiting for members")) == 3
    assert len(printed([100, 101, 50], "the clock was set back")) == 2


async def test_an_embedded_node_does_not_wait_for_the_log_of_the_program(tmp_path: Path) -> None:
    told: list[str] = []
    has_told = threading.Event()

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            told.append(record.name)
            has_told.set()

    def use() -> None:
        with raftstate.connect(f"embedded:{tmp_path / 's'}") as store:
            store.put("k", b"v")

    handler, logger = Handler(), logging.getLogger("raftstate")
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    try:
        handler.acquire()  # as if another thread were writing a line
        try:
            async with asyncio.timeout(60):
                await asyncio.to_thread(use)
            assert told == []
        finally:
            handler.release()
        assert await asyncio.to_thread(has_told.wait, 60)
    finally:
        logger.removeHandler(handler)
        logger.setLevel(logging.NOTSET)


def test_a_warning_is_logged_once_for_each_cause_and_the_oldest_cause_is_dropped(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logs, "_CAUSES_MAX", 2)
    logger = logging.getLogger("raftstate.test")
    for number, cause in enumerate("ababcba"):
        logs.warn_once(logger, cause, "%s%d", cause, number)
    logs.warn_once(logger, "a", "another message")
    assert caplog.messages == ["a0", "b1", "c4", "a6", "another message"]


def test_users_text_forges_no_line_and_error_trackers_keep_the_record(
    caplog: pytest.LogCaptureFixture,
) -> None:
    text = "a\nERROR b\x1b[2J"
    error = ValueError(text)
    hiding_logger("raftstate.test.text").error("job %r: %s", "7", text, exc_info=error)
    hiding_logger("raftstate.test.text").error("job %r: %s", text, text)
    get_logger("raftstate.test.events").error("failed", why=text, exc_info=error)
    shown = "a\n    ERROR b\\u001b[2J"
    assert [logging.Formatter().format(record) for record in caplog.records] == [
        f"job '7': {shown}\nValueError: {shown}",
        f"job {text!r}: {shown}",
        f"failed why={shown}\nValueError: {shown}",
    ]
    first = caplog.records[0]
    assert (first.msg, first.exc_info) == ("job %r: %s", (ValueError, error, None))
