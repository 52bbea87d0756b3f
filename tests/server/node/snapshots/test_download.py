"""The download of a snapshot, with a clock and a disk that the test controls."""

from __future__ import annotations

from raftstate.server.node.environment import Done, PreparedState
from raftstate.server.node.snapshots.download import STALL_NS, Download, NoCopyError


class SlowBuild:
    """Finishes writing a chunk only when the test says so."""

    def __init__(self) -> None:
        self.fed: list[Done] = []

    def feed(self, _data: bytes, done: Done) -> None:
        self.fed.append(done)

    def finish(self, done: object) -> None:
        raise AssertionError("not all bytes have arrived")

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
