"""Empty directories found a cluster together, but an empty directory that replaces a lost disk never does."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cache
from itertools import combinations
from pathlib import Path

import msgspec
import pytest

from raftstate.server.node.members.founding import begin, hear, read_founding, write_founding
from raftstate.server.node.peers.messages import FounderList, Founding

MEMBERS = (1, 2, 3)


@cache
def after_exchange(*directories: Founding) -> list[Founding]:
    """Return what each directory knows once all have exchanged everything."""
    while True:
        told = [_hear_all(own, directories) for own in directories]
        if told == list(directories):
            return told
        directories = tuple(told)


def _hear_all(own: Founding, others: tuple[Founding, ...]) -> Founding:
    for other in others:
        own = hear(own, other)
    return own


@pytest.mark.case(87)
def test_three_empty_directories_found_a_cluster_once_all_have_met() -> None:
    first, second, third = (begin(member, MEMBERS) for member in MEMBERS)
    pair = after_exchange(first, second)
    assert [each.is_founded for each in pair] == [False, False]
    assert [each.unheard for each in pair] == [[3], [3]]
    assert [each.strangers for each in pair] == [[], []]  # they only have not met the third member yet
    assert all(each.is_founded for each in after_exchange(*pair, third))


def test_a_cluster_of_one_is_founded_at_once() -> None:
    assert begin(1, [1]).is_founded


@pytest.mark.case(88)
def test_an_empty_directory_that_replaces_a_listed_one_never_founds_a_cluster() -> None:
    founded = after_exchange(*(begin(member, MEMBERS) for member in MEMBERS))
    lost, *others = after_exchange(begin(1, MEMBERS), *founded[1:])
    assert not lost.is_founded
    assert lost.unconfirmed == lost.strangers == [2, 3]
    assert [each.ids for each in others] == [each.ids for each in founded[1:]]


def test_a_list_reaches_a_member_through_another_member() -> None:
    # The third member tells only the first one all that it knows, and stops.
    first, second, third = (begin(member, MEMBERS) for member in MEMBERS)
    first, second = hear(hear(first, second), third), hear(hear(second, first), third)
    third = hear(hear(third, first), second)
    first, second = after_exchange(hear(first, third), second)
    assert first.is_founded
    assert second.is_founded


def test_a_directory_ignores_one_that_was_given_other_members() -> None:
    own = begin(1, MEMBERS)
    assert hear(own, begin(2, [1, 2])) == own
    assert hear(own, begin(4, [1, 2, 3, 4])) == own
    assert hear(own, begin(1, MEMBERS)) == own


def test_founding_notes_survive_a_restart_and_damaged_ones_count_as_missing(tmp_path: Path) -> None:
    assert read_founding(tmp_path) is None
    known = after_exchange(*(begin(member, MEMBERS) for member in MEMBERS))[0]
    write_founding(tmp_path, known)
    assert read_founding(tmp_path) == known
    file = tmp_path / "founding"
    content = bytearray(file.read_bytes())
    content[5] ^= 1
    file.write_bytes(content)
    assert read_founding(tmp_path) is None


# -- every schedule of three members


@dataclass(frozen=True)
class State:
    """One moment of a schedule. A directory's id is 10 times the id of its member plus its generation."""

    directories: frozenset[Founding]
    """The directories that run or may run again."""
    ever: frozenset[int]
    """The ids of all directories that ever existed. Their messages may still arrive."""
    lists: frozenset[FounderList]
    """All complete lists that were ever sent."""
    holders: frozenset[int] | None = None
    """The directories that hold an acknowledged write. None means that no write was acknowledged."""


@cache
def after(own: Founding, told: Founding) -> Founding:
    return hear(own, told)


def empty(directory: int) -> Founding:
    return msgspec.structs.replace(begin(directory // 10, MEMBERS), directory=directory)


def in_order(directories: frozenset[Founding]) -> list[Founding]:
    return sorted(directories, key=lambda each: each.directory)


def list_of(known: Founding) -> FounderList:
    return FounderList(known.member, known.directory, known.ids)


def majorities(directories: Iterable[Founding]) -> Iterator[tuple[Founding, Founding]]:
    founded = [each for each in directories if each.is_founded]
    return ((one, two) for one, two in combinations(founded, 2) if one.member != two.member)


def learned(state: State, own: Founding, known: Founding) -> State:
    lists = state.lists if known.unheard else state.lists | {list_of(known)}
    return replace(state, directories=state.directories - {own} | {known}, lists=lists)


def next_states(state: State, *, twin: bool) -> Iterator[State]:
    for own in state.directories:
        for directory in state.ever:
            if (known := after(own, empty(directory))) != own:
                yield learned(state, own, known)
        for each in state.lists:
            if each.member != own.member and each not in own.lists:
                lists = tuple(
                    sorted((*own.lists, each), key=lambda one: (one.member, one.directory, one.ids))
                )
                yield learned(state, own, msgspec.structs.replace(own, lists=lists))
    if len(state.ever) == len(MEMBERS):
        # Only the first member gets a new directory. The cases of the other members are symmetric.
        own = next(each for each in state.directories if each.member == MEMBERS[0])
        fresh = empty(own.directory + 1)
        left = state.directories if twin else state.directories - {own}
        yield replace(state, directories=left | {fresh}, ever=state.ever | {fresh.directory})
    if state.holders is None:
        for pair in majorities(state.directories):
            yield replace(state, holders=frozenset(each.directory for each in pair))


def what_is_wrong(state: State) -> str:
    if state.holders is not None:
        for pair in majorities(state.directories):
            if not state.holders & {each.directory for each in pair}:
                return "a majority elects a leader without the acknowledged write"
    elif not any(majorities(after_exchange(*in_order(state.directories)))):
        return "all members are up, but no majority can found the cluster"
    if state.holders is not None and len(state.ever) == len(MEMBERS):
        for gone in state.directories:
            if not any(majorities(after_exchange(*in_order(state.directories - {gone})))):
                return "one directory is gone for good, and the others have no majority"
    return ""


@pytest.mark.gate
@pytest.mark.case(87)
@pytest.mark.case(88)
@pytest.mark.parametrize("twin", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.timeout(600)
def test_no_schedule_with_one_lost_disk_or_one_twin_forgets_a_write_or_gets_stuck(twin: bool) -> None:
    first = State(
        frozenset(empty(10 * member) for member in MEMBERS),
        frozenset(10 * member for member in MEMBERS),
        frozenset(),
    )
    seen = {first}
    queue = deque([first])
    while queue:
        state = queue.popleft()
        assert what_is_wrong(state) == "", state
        for following in next_states(state, twin=twin):
            if following not in seen:
                seen.add(following)
                queue.append(following)
    assert len(seen) > 5_000
