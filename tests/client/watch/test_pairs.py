"""A reader of a mirror sees whole revisions, wherever its thread takes turns with the writer."""

import sys
import tracemalloc
from itertools import count

import pytest

import raftstate
from raftstate.client.watch.pairs import Pairs

KEYS = b"a", b"b", b"c"
STATES = {1: {b"a": b"1", b"b": b"1"}, 2: {b"b": b"2", b"c": b"2"}, 3: {b"a": b"3", b"b": b"2", b"c": b"3"}}
CHANGES = {2: {b"a": None, b"b": b"2", b"c": b"2", b"never there": None}, 3: {b"a": b"3", b"c": b"3"}}


def mirror_of(pairs):
    mirror = raftstate.AsyncMirror(None, "", None)
    mirror._pairs, mirror._current_as_of_ns = Pairs(dict(pairs), 1), 0
    return mirror


def write(mirror):
    for revision, values in CHANGES.items():
        mirror._pairs.advance(values, revision)


def interrupted(function, other):
    """Call `function`, and `other` before each of its lines."""

    def trace(frame, event, argument):
        other()
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        return function()
    finally:
        sys.settrace(previous)


def test_a_reader_that_interrupts_the_writer_sees_whole_revisions():
    mirror, seen = mirror_of(STATES[1]), set()

    def read():
        state = STATES[mirror.revision]
        seen.add(mirror.revision)
        assert [mirror.get(key) for key in KEYS] == [state.get(key) for key in KEYS]
        assert (len(mirror), sorted(mirror), dict(mirror.items())) == (len(state), sorted(state), state)
        assert (mirror.snapshot(), mirror.snapshot().revision) == (state, mirror.revision)

    interrupted(lambda: write(mirror), read)
    assert seen == {1, 2, 3}


@pytest.mark.parametrize("line", range(18))
def test_a_snapshot_that_the_writer_interrupts_has_the_pairs_of_its_revision(line):
    mirror, lines = mirror_of(STATES[1]), count()
    snapshot = interrupted(mirror.snapshot, lambda: next(lines) == line and write(mirror))
    assert mirror.revision == 3
    assert snapshot == STATES[snapshot.revision]


def test_a_change_neither_copies_the_mirror_nor_stays_in_memory():
    mirror = mirror_of({b"%d" % number: b"" for number in range(20_000)})
    tracemalloc.start()
    try:
        for revision in range(2, 1_000):
            mirror._pairs.advance({b"7": bytes(1_000)}, revision)
        assert tracemalloc.get_traced_memory()[1] < 300_000
    finally:
        tracemalloc.stop()
