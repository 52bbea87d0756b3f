"""The download of a snapshot, with a clock and a disk that the test controls."""

from __future__ import annotations

from collections import deque

import pytest

from raftstate.server.node.environment import Done, PreparedState
from raftstate.server.node.snapshots import sender, upload
from raftstate.server.node.snapshots.download import AHEAD_BYTES, STALL_NS, Download, NoCopyError


@pytest.fixture(autouse=True)
def small_pieces() -> None:
    """Keep the real sizes here."""


class SlowBuild:
    """Finishes writing a chunk only when the test says so."""

    def __init__(self) -> None:
        self.fed: list[Done] = []

    def feed(self, _data: bytes, done: Done) -> None:
        self.fed.append(done)

    def finish(self, done: object) -> None:
        pass

    def discard(self) -> None:
        pass


def test_the_time_that_the_receiver_s_disk_takes_does_not_count_as_a_stall_of_the_sender() -> None:
    now_ns = 0
    build = SlowBuild()
    ended: list[PreparedState | BaseException] = []
    download = Download(
        build, 10_000, lambda: now_ns, pull=lambda *_: None, why_not=lambda _: "", done=ended.append
    )
    download.chunk(0, bytes(1_500))
    now_ns = 2 * STALL_NS
    download.tick(now_ns)
    build.fed.pop()(None)
    download.tick(now_ns)
    assert ended == []
    now_ns += STALL_NS + 1
    download.tick(now_ns)
    assert [type(result) for result in ended] == [NoCopyError]


@pytest.mark.parametrize(
    ("kb_per_s", "pause_ms"), [(150, 0), (250, 700), (500, 700), (1_250, 700), (1_250, 2_000), (2_500, 2_000)]
)
def test_a_slow_link_that_pauses_once_does_not_stall_the_transfer(kb_per_s: int, pause_ms: int) -> None:
    size_bytes = 24 << 20
    chunk = bytes(upload.CHUNK_BYTES)
    now_ns = asked_ns = asked_to = credit_bytes = 0
    link: deque[int] = deque()

    def pull(offset: int, pull_bytes: int) -> None:
        nonlocal asked_ns, asked_to
        end = min(offset + pull_bytes, size_bytes)
        link.extend(range(offset, end, len(chunk)))
        if end > asked_to:
            asked_ns, asked_to = now_ns, end

    build = SlowBuild()
    download = Download(build, size_bytes, lambda: now_ns, pull=pull, why_not=str, done=print)
    while download.is_pulling:
        now_ns += 50_000_000
        assert now_ns - asked_ns <= sender.STALL_NS
        if not 3_000 <= now_ns // 1_000_000 < 3_000 + pause_ms:
            credit_bytes = credit_bytes + 50 * kb_per_s if link else 0
        while link and credit_bytes >= len(chunk):
            credit_bytes -= len(chunk)
            download.chunk(link.popleft(), chunk)
            while build.fed:
                build.fed.pop(0)(None)
        download.tick(now_ns)
    assert now_ns / 1e6 < 1.3 * size_bytes / kb_per_s + pause_ms


def test_a_fast_link_gets_the_whole_window() -> None:
    pulls: list[tuple[int, int]] = []
    build = SlowBuild()
    download = Download(
        build, 1 << 30, lambda: 0, pull=lambda *pull: pulls.append(pull), why_not=str, done=print
    )
    for offset in range(0, AHEAD_BYTES, upload.CHUNK_BYTES):
        download.chunk(offset, bytes(upload.CHUNK_BYTES))
        build.fed.pop()(None)
    assert sum(pulls[-1]) - download.processed_to == AHEAD_BYTES
